-- Queues by tenant and name, with their groups and stream queries. Once the earlier queues have $3
-- of those, the rest are deferred, and theirs are left out.
WITH key AS (
  SELECT wanted.*, sum(g.count) OVER (ORDER BY wanted.n) - g.count >= $3::bigint AS is_deferred
  FROM unnest($1::uuid[], $2::text[]) WITH ORDINALITY AS wanted (tenant, name, n)
  CROSS JOIN LATERAL (
    SELECT (SELECT count(*) FROM queen.durable_group WHERE tenant = wanted.tenant AND queue = wanted.name)
      + (SELECT count(*) FROM queen.stream_query WHERE tenant = wanted.tenant AND source_queue = wanted.name) AS count
    OFFSET 0
  ) AS g
)
SELECT key.n, key.is_deferred, q.id, q.namespace, q.task, q.options::text, q.created_us,
  q.expired_dlq, q.expired_forwarded, q.expired_dropped,
  coalesce(g.ids, '{}') AS group_ids, coalesce(g.names, '{}') AS group_names,
  coalesce(g.conflated, '{}') AS conflated_groups,
  coalesce(s.ids, '{}') AS query_ids, coalesce(s.names, '{}') AS query_names,
  EXISTS (SELECT FROM queen.durable_partition WHERE queue_id = q.id OFFSET 0) AS has_partitions
FROM key
LEFT JOIN LATERAL (
  SELECT * FROM queen.durable_queue WHERE tenant = key.tenant AND name = key.name OFFSET 0
) AS q ON true
CROSS JOIN LATERAL (
  SELECT array_agg(id) AS ids, array_agg(name) AS names, array_agg(id) FILTER (WHERE conflation) AS conflated
  FROM queen.durable_group WHERE tenant = key.tenant AND queue = key.name AND NOT key.is_deferred
) AS g
CROSS JOIN LATERAL (
  SELECT array_agg(id) AS ids, array_agg(name) AS names
  FROM queen.stream_query WHERE tenant = key.tenant AND source_queue = key.name AND NOT key.is_deferred
) AS s
