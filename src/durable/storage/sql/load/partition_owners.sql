-- The queue of each partition.
SELECT key.n, q.tenant, q.name
FROM unnest($1::bigint[]) WITH ORDINALITY AS key (id, n)
CROSS JOIN LATERAL (
  SELECT tenant, name FROM queen.durable_queue
  WHERE id = (SELECT queue_id FROM queen.durable_partition WHERE id = key.id) OFFSET 0
) AS q
