-- Partitions by id (name is NULL) or by queue id and name; one row per stored cursor.
-- A partition's first and last offsets are read from the two ends of the segment index.
SELECT key.n, p.id, p.name, p.expired_before, p.expired,
  coalesce(oldest.base_offset, 0) AS first_offset,
  coalesce(newest.base_offset + newest.count, 0) AS next_offset,
  coalesce(newest.created_us, 0) AS written_us,
  c.*
FROM unnest($1::bigint[], $2::text[]) WITH ORDINALITY AS key (id, name, n)
CROSS JOIN LATERAL (
  SELECT * FROM queen.durable_partition WHERE key.name IS NULL AND id = key.id
  UNION ALL
  SELECT * FROM queen.durable_partition WHERE queue_id = key.id AND name = key.name
  OFFSET 0
) AS p
LEFT JOIN LATERAL (
  SELECT base_offset FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset LIMIT 1
) AS oldest ON true
LEFT JOIN LATERAL (
  SELECT base_offset, count, created_us FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset DESC LIMIT 1
) AS newest ON true
LEFT JOIN LATERAL (
  SELECT c.*
  FROM (SELECT tenant, name FROM queen.durable_queue WHERE id = p.queue_id OFFSET 0) AS q
  CROSS JOIN LATERAL (
    SELECT id FROM queen.durable_group WHERE tenant = q.tenant AND queue = q.name OFFSET 0
  ) AS g
  CROSS JOIN LATERAL (
    SELECT * FROM queen.durable_cursor WHERE group_id = g.id AND partition_id = p.id OFFSET 0
  ) AS c
) AS c ON true
