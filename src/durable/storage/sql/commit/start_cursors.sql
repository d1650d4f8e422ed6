-- Positions a new group at the end of each partition, or at the first message at or after a time.
-- Messages accepted after the group was created are never skipped. A cursor at offset 0 needs no row.
INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end)
SELECT new_group.id, start.partition_id, start.position, start.position
FROM unnest($1::bigint[], $2::uuid[], $3::text[], $4::bigint[], $5::bigint[])
  AS new_group (id, tenant, queue, from_us, created_us)
CROSS JOIN LATERAL (
  SELECT p.id AS partition_id,
    CASE WHEN new_group.from_us IS NULL THEN (
      SELECT s.base_offset + s.count FROM queen.durable_segment AS s
      WHERE s.partition_id = p.id AND s.created_us <= new_group.created_us ORDER BY s.base_offset DESC LIMIT 1
    ) ELSE queen.durable_offset_at(p.id, least(new_group.from_us, new_group.created_us + 1)) END AS position
  FROM queen.durable_partition AS p
  WHERE p.queue_id = (
    SELECT id FROM queen.durable_queue WHERE tenant = new_group.tenant AND name = new_group.queue
  )
  OFFSET 0
) AS start
WHERE start.position > 0
