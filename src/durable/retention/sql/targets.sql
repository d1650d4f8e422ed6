-- Calls one of the SQL functions of retention, which scan.rs substitutes below, and adds the tenant
-- and queue of each partition that it returns.
SELECT step.*, coalesce(owners.tenants, '{}') AS tenants, coalesce(owners.queues, '{}') AS queues
FROM queen.{call} AS step
CROSS JOIN LATERAL (
  SELECT array_agg(q.tenant ORDER BY key.n) AS tenants, array_agg(q.name ORDER BY key.n) AS queues
  FROM unnest(step.partition_ids) WITH ORDINALITY AS key (id, n)
  CROSS JOIN LATERAL (
    SELECT tenant, name FROM queen.durable_queue
    WHERE id = (SELECT queue_id FROM queen.durable_partition WHERE id = key.id) OFFSET 0
  ) AS q
) AS owners
