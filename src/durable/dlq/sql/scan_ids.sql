-- Reads the dead letters of all tenants from the newest below an id, and returns the first $4 that are
-- visible. A row with a NULL id follows if there are no older ones. Returns nothing unless the tenant
-- has more than $6 queues. An outer ORDER BY would read all $5 rows; the lookups keep their order.
-- $1 tenant, $2 permitted queues (NULL: all), $3 exclusive end of the ids, $4 limit, $5 rows to read
WITH newest AS MATERIALIZED (
  SELECT id, queue_id FROM queen.dead_letter WHERE id < $3::bigint ORDER BY id DESC LIMIT $5::bigint
)
SELECT id FROM (
  SELECT newest.id FROM newest CROSS JOIN LATERAL (
    SELECT * FROM queen.dead_letter_owner WHERE id = newest.queue_id OFFSET 0
  ) AS queue
  WHERE queue.tenant = $1::uuid AND ($2::text[] IS NULL OR queue.name LIKE ANY ($2::text[]))
  UNION ALL
  SELECT NULL WHERE (SELECT count(*) FROM newest) < $5::bigint
) AS visible
WHERE EXISTS (SELECT FROM queen.dead_letter_owner WHERE tenant = $1::uuid OFFSET $6::bigint)
LIMIT $4::bigint
