-- Examines up to $3 dead letters of queue $1 after id $2, and returns the ids of those that match
-- the filter $4 to $7 (group, partition, from, to). A NULL filter matches everything. If $8, the
-- matches of deleted groups are counted instead.
SELECT count(*) AS examined, max(letter.id) AS last_id,
       coalesce(array_agg(letter.id ORDER BY letter.id) FILTER (WHERE NOT letter.is_left), '{}') AS ids,
       count(*) FILTER (WHERE letter.is_left) AS orphaned
FROM (
  -- is_left is NULL unless the dead letter matches.
  SELECT stored.id, CASE WHEN ($4::text IS NULL OR stored.group_name = $4::text)
           AND ($6::bigint IS NULL OR stored.failed_us >= $6::bigint)
           AND ($7::bigint IS NULL OR stored.failed_us <= $7::bigint)
           AND ($5::text IS NULL OR $5::text = (
             SELECT part.name FROM queen.durable_partition AS part WHERE part.id = stored.partition_id
           ))
         THEN $8::boolean AND (
           SELECT is_orphaned FROM queen.dead_letter_group(
             owner.tenant, owner.name, stored.group_name, stored.message_offset, stored.reason, stored.failed_us
           )
         ) END AS is_left
  FROM (SELECT tenant, name FROM queen.dead_letter_owner WHERE id = $1::bigint LIMIT 1) AS owner
  CROSS JOIN LATERAL (
    -- With a condition on each column, the planner could scan the primary key of all tenants.
    SELECT id, partition_id, group_name, message_offset, reason, failed_us FROM queen.dead_letter
    WHERE (queue_id, id) > ($1::bigint, $2::bigint) AND queue_id <= $1::bigint
    ORDER BY queue_id, id LIMIT $3::bigint
  ) AS stored
  OFFSET 0
) AS letter
