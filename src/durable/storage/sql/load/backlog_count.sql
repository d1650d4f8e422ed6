-- Counts the unexpired messages of queue $1 that some group has not consumed, or all of them if the
-- queue has no group.
SELECT coalesce(sum(backlog.pending), 0)::bigint
FROM queen.durable_queue AS q, queen.durable_partition AS p
CROSS JOIN LATERAL (
  SELECT base_offset + count AS next_offset FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset DESC LIMIT 1
) AS newest
CROSS JOIN LATERAL (
  SELECT queen.pending_from((
    SELECT min(coalesce((
      SELECT committed FROM queen.durable_cursor WHERE group_id = g.id AND partition_id = p.id
    ), 0))
    FROM queen.durable_group AS g WHERE g.tenant = q.tenant AND g.queue = q.name
  ), (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment
    WHERE partition_id = p.id ORDER BY base_offset LIMIT 1
  ), p.expired_before, newest.next_offset) AS start, (SELECT queen.has_reservations($1::bigint)) OFFSET 0
) AS slowest
CROSS JOIN LATERAL queen.backlog(
  p.id, NULL, slowest.start, newest.next_offset, p.positions, p.holes, slowest.has_reservations
) AS backlog
WHERE q.id = $1 AND p.queue_id = $1
