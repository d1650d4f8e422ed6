-- The queues of tenant $1 on which group $2 is registered.
SELECT q.tenant, q.name, q.options::text FROM queen.durable_group AS g
CROSS JOIN LATERAL (
  SELECT * FROM queen.durable_queue WHERE tenant = g.tenant AND name = g.queue OFFSET 0
) AS q
WHERE g.tenant = $1 AND g.name = $2
