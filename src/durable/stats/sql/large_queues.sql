-- The queues of tenant $1 that are large by themselves.
-- $2 queue (NULL: all), $3 permitted queues (NULL: all)
WITH selected AS MATERIALIZED (
  SELECT id, name FROM queen.durable_queue
  WHERE tenant = $1::uuid AND ($2::text IS NULL OR name = $2::text)
    AND ($3::text[] IS NULL OR name LIKE ANY ($3::text[]))
)
SELECT id, name FROM selected WHERE id IN (SELECT queen.sampled_queues(ARRAY(SELECT id FROM selected), NULL))
