-- Returns a row if tenant $1 has at least $2 partitions, and reads no more than that many.
SELECT FROM queen.durable_queue AS queue
CROSS JOIN LATERAL (
  SELECT FROM queen.durable_partition AS stored WHERE stored.queue_id = queue.id OFFSET 0
) AS part
WHERE queue.tenant = $1::uuid
LIMIT 1 OFFSET $2::bigint - 1
