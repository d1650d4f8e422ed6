-- Queues by tenant and name, with their groups and stream queries.
SELECT key.n, q.id, q.namespace, q.task, q.options::text, q.created_us,
  q.expired_dlq, q.expired_forwarded, q.expired_dropped,
  coalesce(g.ids, '{}') AS group_ids, coalesce(g.names, '{}') AS group_names,
  coalesce(g.conflated, '{}') AS conflated_groups,
  coalesce(s.ids, '{}') AS query_ids, coalesce(s.names, '{}') AS query_names,
  EXISTS (SELECT FROM queen.durable_partition WHERE queue_id = q.id OFFSET 0) AS has_partitions
FROM unnest($1::uuid[], $2::text[]) WITH ORDINALITY AS key (tenant, name, n)
LEFT JOIN LATERAL (
  SELECT * FROM queen.durable_queue WHERE tenant = key.tenant AND name = key.name OFFSET 0
) AS q ON true
CROSS JOIN LATERAL (
  SELECT array_agg(id) AS ids, array_agg(name) AS names, array_agg(id) FILTER (WHERE conflation) AS conflated
  FROM queen.durable_group WHERE tenant = key.tenant AND queue = key.name
) AS g
CROSS JOIN LATERAL (
  SELECT array_agg(id) AS ids, array_agg(name) AS names
  FROM queen.stream_query WHERE tenant = key.tenant AND source_queue = key.name
) AS s
