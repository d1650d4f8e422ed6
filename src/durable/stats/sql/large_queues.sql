-- The large queues of tenant $1.
-- $2 queue (NULL: all), $3 permitted queues (NULL: all)
SELECT id, name FROM queen.durable_queue
WHERE tenant = $1::uuid AND ($2::text IS NULL OR name = $2::text)
  AND ($3::text[] IS NULL OR name LIKE ANY ($3::text[])) AND queen.is_large_queue(id, tenant, name)
