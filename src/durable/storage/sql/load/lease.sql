-- The cursors under a lease ($1). They belong to the group in the lease id ($2) or, for a discovery
-- lease ($3), to the tenant's groups of the same name.
SELECT c.partition_id, c.group_id
FROM queen.durable_group AS origin
CROSS JOIN LATERAL (
  SELECT origin.id WHERE NOT $3::boolean
  UNION ALL
  SELECT id FROM queen.durable_group WHERE $3 AND tenant = origin.tenant AND name = origin.name
) AS g
CROSS JOIN LATERAL (
  SELECT * FROM queen.durable_cursor WHERE group_id = g.id AND lease_id = $1 OFFSET 0
) AS c
WHERE origin.id = $2
