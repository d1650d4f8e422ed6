-- The queue of partition $2, if it belongs to tenant $1.
SELECT owner.name FROM queen.durable_partition AS part
CROSS JOIN LATERAL (
  SELECT queue.tenant, queue.name FROM queen.durable_queue AS queue WHERE queue.id = part.queue_id OFFSET 0
) AS owner
WHERE part.id = $2::bigint AND owner.tenant = $1::uuid
