-- Counts the messages that seek.sql, with the same $1 to $6, would make pending again and would skip.
-- Each partition's backlog is computed at the cursor and at the target. A seek ends all leases, so the
-- messages of a live one count as repeated too.
WITH owner AS MATERIALIZED (
  SELECT id, queen.has_reservations(id),
         (SELECT id FROM queen.durable_group WHERE tenant = $1::uuid AND queue = $3::text AND name = $2::text) AS group_id
  FROM queen.durable_queue WHERE tenant = $1::uuid AND name = $3::text
), positions AS MATERIALIZED (
  SELECT part.id, part.positions, part.holes, newest.next_offset, owner.has_reservations,
         queen.pending_from(cur.committed, oldest.first_offset, part.expired_before, newest.next_offset) AS old_offset,
         queen.pending_from(cur.undelivered, oldest.first_offset, part.expired_before, newest.next_offset) AS undelivered_offset,
         queen.pending_from(
           CASE WHEN $5::bigint IS NOT NULL THEN queen.durable_offset_at(part.id, $5::bigint)
                ELSE coalesce($6::bigint, newest.next_offset) END,
           oldest.first_offset, part.expired_before, newest.next_offset
         ) AS new_offset
  FROM owner
  CROSS JOIN LATERAL (
    SELECT * FROM queen.durable_partition WHERE queue_id = owner.id AND $4::text IS NULL
    UNION ALL
    SELECT * FROM queen.durable_partition WHERE queue_id = owner.id AND name = $4::text
    OFFSET 0
  ) AS part
  CROSS JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset
    FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest
  CROSS JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest
  LEFT JOIN LATERAL (
    SELECT committed,
           CASE WHEN lease_id IS NOT NULL AND lease_until_us > (SELECT queen.now_us())
                THEN greatest(batch_end, committed) ELSE committed END AS undelivered
    FROM queen.durable_cursor WHERE group_id = owner.group_id AND partition_id = part.id OFFSET 0
  ) AS cur ON true
)
SELECT coalesce(sum(greatest(at_target.pending - after_lease.pending, 0)), 0)::bigint AS repeated,
       coalesce(sum(greatest(at_cursor.pending - at_target.pending, 0)), 0)::bigint AS skipped
FROM positions AS part
CROSS JOIN LATERAL queen.backlog(
  part.id, $2::text, part.old_offset, part.next_offset, part.positions, part.holes, part.has_reservations
) AS at_cursor
CROSS JOIN LATERAL queen.backlog(
  part.id, $2::text, part.undelivered_offset, part.next_offset, part.positions, part.holes, part.has_reservations
) AS after_lease
CROSS JOIN LATERAL queen.backlog(
  part.id, $2::text, part.new_offset, part.next_offset, part.positions, part.holes, part.has_reservations
) AS at_target
WHERE part.old_offset <> part.new_offset OR part.old_offset <> part.undelivered_offset
