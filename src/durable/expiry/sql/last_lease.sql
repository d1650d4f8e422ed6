-- The latest deadline of the unreleased leases on queue $2 of tenant $1, or 0.
SELECT coalesce(max((SELECT max(lease_until_us) FROM queen.durable_cursor WHERE group_id = g.id)), 0)
FROM queen.durable_group AS g WHERE tenant = $1 AND queue = $2
