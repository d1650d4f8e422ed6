-- Counts the unexpired messages of queue $1 that some group has not consumed, or all of them if the
-- queue has no group.
SELECT coalesce(sum(queen.count_live(p.positions, p.holes, backlog.start, (
  SELECT base_offset + count FROM queen.durable_segment
  WHERE partition_id = p.id ORDER BY base_offset DESC LIMIT 1
))), 0)::bigint
FROM queen.durable_queue AS q, queen.durable_partition AS p
CROSS JOIN LATERAL (
  SELECT greatest(p.expired_before, (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment
    WHERE partition_id = p.id ORDER BY base_offset LIMIT 1
  ), (
    SELECT min(coalesce((
      SELECT committed FROM queen.durable_cursor WHERE group_id = g.id AND partition_id = p.id
    ), 0))
    FROM queen.durable_group AS g WHERE g.tenant = q.tenant AND g.queue = q.name
  )) AS start OFFSET 0
) AS backlog
WHERE q.id = $1 AND p.queue_id = $1
