-- The ids of the queues with retention among those of tenants $1 with names $2. A NULL name selects all
-- queues of the tenant.
SELECT queue.id FROM unnest($1::uuid[], $2::text[]) AS key (tenant, name)
CROSS JOIN LATERAL (
  SELECT id, options FROM queen.durable_queue WHERE tenant = key.tenant AND name = key.name
  UNION ALL
  SELECT id, options FROM queen.durable_queue WHERE tenant = key.tenant AND key.name IS NULL
  OFFSET 0
) AS queue
WHERE queen.retention_age_us(queue.options) IS NOT NULL
