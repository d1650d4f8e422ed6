-- The cursors under leases ($1). Those of a lease belong to the group in its id ($2) or, for a
-- discovery lease ($3), to the tenant's groups of the same name. A lease is skipped unless its group
-- belongs to tenant $4 or that is NULL.
--
-- Each group is read once. `IS TRUE` makes an `IN` a hash lookup instead of a join.
WITH origin AS MATERIALIZED (
  SELECT key.lease_id, key.is_multi_queue, g.id, g.tenant, g.name
  FROM unnest($1::uuid[], $2::bigint[], $3::boolean[], $4::uuid[])
    AS key (lease_id, group_id, is_multi_queue, tenant)
  CROSS JOIN LATERAL (SELECT * FROM queen.durable_group WHERE id = key.group_id OFFSET 0) AS g
  WHERE g.tenant = coalesce(key.tenant, g.tenant)
), scanned AS (
  SELECT id FROM origin
  UNION
  SELECT g.id
  FROM (SELECT DISTINCT tenant FROM origin WHERE is_multi_queue) AS owner
  CROSS JOIN LATERAL (
    SELECT id, name FROM queen.durable_group WHERE tenant = owner.tenant OFFSET 0
  ) AS g
  WHERE (g.name IN (SELECT name FROM origin WHERE is_multi_queue)) IS TRUE
)
SELECT c.lease_id, c.partition_id, c.group_id
FROM scanned
CROSS JOIN LATERAL (
  SELECT lease_id, partition_id, group_id FROM queen.durable_cursor
  WHERE group_id = scanned.id AND lease_id IS NOT NULL OFFSET 0
) AS c
WHERE (c.lease_id IN (SELECT lease_id FROM origin)) IS TRUE
