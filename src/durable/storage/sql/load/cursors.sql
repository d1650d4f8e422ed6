-- The stored cursor of a group in each partition, or those of all groups if the group is NULL.
SELECT key.n, c.*
FROM unnest($1::bigint[], $2::bigint[]) WITH ORDINALITY AS key (partition_id, group_id, n)
CROSS JOIN LATERAL (
  SELECT key.group_id AS id WHERE key.group_id IS NOT NULL
  UNION ALL
  SELECT g.id
  FROM (
    SELECT tenant, name FROM queen.durable_queue
    WHERE key.group_id IS NULL
      AND id = (SELECT queue_id FROM queen.durable_partition WHERE id = key.partition_id)
    OFFSET 0
  ) AS q
  CROSS JOIN LATERAL (
    SELECT id FROM queen.durable_group WHERE tenant = q.tenant AND queue = q.name OFFSET 0
  ) AS g
) AS g
CROSS JOIN LATERAL (
  SELECT group_id, partition_id, committed, batch_end, lease_until_us, held_until_us, settled_us,
    settled_count, retries, attempts, lease_id, isolated_end, delivered_us, acked_us, last_error, lease_s,
    expired_leases, earlier_deliveries
  FROM queen.durable_cursor WHERE group_id = g.id AND partition_id = key.partition_id OFFSET 0
) AS c
