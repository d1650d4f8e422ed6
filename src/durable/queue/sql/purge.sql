-- Marks the messages that queue $2 of tenant $1 had at time $3 as expired, without applying `onExpired`,
-- and moves all groups past them as a seek does. The mark also covers groups that are created or rewound later.
-- Returns the number of messages that some group had not consumed, or no row if there is no queue.
--
-- A TTL also advances expired_before, so reads and queen.delete_purged identify purged messages by purged_before.
WITH owner AS (
  SELECT id FROM queen.durable_queue WHERE tenant = $1 AND name = $2
), groups AS MATERIALIZED (
  SELECT id FROM queen.durable_group WHERE tenant = $1 AND queue = $2
), target AS MATERIALIZED (
  SELECT part.id, newest.next_offset, backlog.pending AS backlog
  FROM queen.durable_partition AS part
  CROSS JOIN LATERAL (
    SELECT base_offset + count AS next_offset FROM queen.durable_segment
    WHERE partition_id = part.id AND created_us <= $3 ORDER BY base_offset DESC LIMIT 1
  ) AS newest
  CROSS JOIN LATERAL (
    SELECT queen.pending_from((
      SELECT min(coalesce((
        SELECT committed FROM queen.durable_cursor WHERE group_id = groups.id AND partition_id = part.id
      ), 0)) FROM groups
    ), (
      SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment
      WHERE partition_id = part.id ORDER BY base_offset LIMIT 1
    ), part.expired_before, newest.next_offset) AS start, (SELECT queen.has_reservations(id) FROM owner) OFFSET 0
  ) AS slowest
  CROSS JOIN LATERAL queen.backlog(
    part.id, NULL, slowest.start, newest.next_offset, part.positions, part.holes, slowest.has_reservations
  ) AS backlog
  WHERE part.queue_id = (TABLE owner)
), marked AS (
  -- An empty `expired` decodes as ExpiredOffsets without holes or deferred messages.
  -- This repeats the lookup of `newest`. A join with `target` that was planned while the table was small
  -- would be a nested loop, which compares every partition with every other.
  UPDATE queen.durable_partition AS part
  SET expired = '', positions = NULL, holes = NULL, (expired_before, purged_before) = (
    SELECT base_offset + count, base_offset + count FROM queen.durable_segment
    WHERE partition_id = part.id AND created_us <= $3 ORDER BY base_offset DESC LIMIT 1
  )
  WHERE part.queue_id = (TABLE owner)
    AND EXISTS (SELECT FROM queen.durable_segment WHERE partition_id = part.id AND created_us <= $3 OFFSET 0)
), to_delete AS (
  INSERT INTO queen.durable_purge (queue_id) SELECT id FROM owner
  ON CONFLICT (log_group, queue_id) DO UPDATE SET after_partition = '', kept_us = NULL
), moved AS (
  INSERT INTO queen.durable_cursor AS stored (group_id, partition_id, committed, batch_end)
  SELECT groups.id, target.id, target.next_offset, target.next_offset FROM groups CROSS JOIN target
  ON CONFLICT (group_id, partition_id) DO UPDATE
  SET committed = excluded.committed, batch_end = excluded.batch_end,
      lease_id = NULL, lease_until_us = 0, held_until_us = 0, retries = 0, attempts = 0, isolated_end = 0,
      earlier_deliveries = NULL
  WHERE stored.committed < excluded.committed
)
SELECT (SELECT coalesce(sum(backlog), 0) FROM target)::bigint AS purged FROM owner
