-- The ids of the queues of tenant $1 that have dead letters, starting with the one that has the
-- oldest. $2 is a queue name, or NULL for all. The names in $3 are left out.
--
-- With an equality instead of BETWEEN, the planner could scan the primary key of all tenants.
SELECT ARRAY(
  SELECT owner.id FROM (
    SELECT id, name FROM queen.dead_letter_owner WHERE $2::text IS NULL AND tenant = $1::uuid
    UNION ALL
    -- Earlier queues of this name may have expired.
    SELECT id, name FROM queen.dead_letter_owner WHERE tenant = $1::uuid AND name = $2::text
  ) AS owner
  CROSS JOIN LATERAL (
    SELECT letter.id FROM queen.dead_letter AS letter
    WHERE letter.queue_id BETWEEN owner.id AND owner.id
    ORDER BY letter.queue_id, letter.id LIMIT 1
  ) AS oldest
  WHERE owner.name <> ALL ($3::text[])
  ORDER BY oldest.id
)
