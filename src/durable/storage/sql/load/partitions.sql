-- Partitions by id (name is NULL) or by queue id and name; one row per stored cursor.
-- The cursors are omitted if the queue has more than $3 groups.
-- A partition's first and last offsets are read from the two ends of the segment index.
SELECT key.n, p.id, p.queue_id, p.name, p.expired_before, p.expired,
  coalesce(oldest.first_offset, 0) AS first_offset,
  coalesce(newest.base_offset + newest.count, 0) AS next_offset,
  coalesce(newest.created_us, 0) AS written_us,
  cardinality(groups.ids) > $3 AS omits_cursors, reserved.*, c.*
FROM unnest($1::bigint[], $2::text[]) WITH ORDINALITY AS key (id, name, n)
CROSS JOIN LATERAL (
  SELECT * FROM queen.durable_partition WHERE key.name IS NULL AND id = key.id
  UNION ALL
  SELECT * FROM queen.durable_partition WHERE queue_id = key.id AND name = key.name
  OFFSET 0
) AS p
LEFT JOIN LATERAL (
  SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset LIMIT 1
) AS oldest ON true
LEFT JOIN LATERAL (
  SELECT base_offset, count, created_us FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset DESC LIMIT 1
) AS newest ON true
CROSS JOIN LATERAL (
  SELECT array_agg(start_offset) AS reserved_starts, array_agg(end_offset) AS reserved_ends,
    array_agg(group_name) AS reserved_groups
  FROM (SELECT * FROM queen.durable_reservation WHERE partition_id = p.id ORDER BY end_offset) AS sorted
) AS reserved
CROSS JOIN LATERAL (
  SELECT ARRAY(
    SELECT g.id
    FROM (SELECT tenant, name FROM queen.durable_queue WHERE id = p.queue_id OFFSET 0) AS q
    CROSS JOIN LATERAL (
      SELECT id FROM queen.durable_group WHERE tenant = q.tenant AND queue = q.name LIMIT $3::bigint + 1
    ) AS g
  ) AS ids OFFSET 0
) AS groups
LEFT JOIN LATERAL (
  SELECT c.*
  FROM unnest(groups.ids) AS g (id)
  CROSS JOIN LATERAL (
    SELECT group_id, partition_id, committed, batch_end, lease_until_us, held_until_us, settled_us,
      settled_count, retries, attempts, lease_id, isolated_end, delivered_us, acked_us, last_error, lease_s,
      expired_leases, earlier_deliveries
    FROM queen.durable_cursor WHERE group_id = g.id AND partition_id = p.id OFFSET 0
  ) AS c
  WHERE cardinality(groups.ids) <= $3 OFFSET 0
) AS c ON true
