-- Lists the partitions in which group $2 of tenant $1 has yet to settle a delivered message of queue
-- $3. At most $5 are returned, in the order of `blocking` in stats/sql/group_stats.sql, which also
-- defines `is_running` and `is_untried`.
-- If $4 names a partition, returns its first pending message, because an unreadable one is never delivered.
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), grp AS MATERIALIZED (
  SELECT stored.id, queue.id AS queue_id, stored.conflation, queen.has_reservations(queue.id)
  FROM queen.durable_group AS stored
  JOIN queen.durable_queue AS queue ON queue.tenant = $1::uuid AND queue.name = $3::text
  WHERE stored.tenant = $1::uuid AND stored.queue = $3::text AND stored.name = $2::text
)
SELECT part.name AS partition, part.id AS partition_id, cur.last_error,
       coalesce(cur.attempts, 0) AS attempts, coalesce(cur.retries, 0) AS retries,
       blocking.message_offset,
       CASE WHEN cur.is_leased THEN cur.lease_id END AS lease_id,
       coalesce(clock.now_us - cur.since_us, 0) AS unacked_us,
       (cur.batch_end > cur.committed AND cur.delivered_us > 0 AND NOT cur.is_untried) IS NOT TRUE AS is_pending,
       (cur.is_leased AND cur.attempts <= 1
         AND cur.since_us + cur.lease_s * 1000000::bigint > clock.now_us) IS TRUE AS is_running
FROM grp CROSS JOIN clock
CROSS JOIN LATERAL (
  SELECT partition_id FROM queen.durable_cursor
  WHERE $4::text IS NULL AND group_id = grp.id AND batch_end > committed AND delivered_us > 0
  UNION ALL
  SELECT id FROM queen.durable_partition WHERE queue_id = grp.queue_id AND name = $4::text
  OFFSET 0
) AS candidate
LEFT JOIN LATERAL (
  SELECT stored.*, greatest(stored.delivered_us, stored.acked_us) AS since_us,
         stored.lease_id IS NULL AND stored.attempts = 0 AND stored.retries = 0 AS is_untried,
         stored.lease_id IS NOT NULL AND stored.lease_until_us > clock.now_us AS is_leased
  FROM queen.durable_cursor AS stored
  WHERE stored.group_id = grp.id AND stored.partition_id = candidate.partition_id OFFSET 0
) AS cur ON true
CROSS JOIN LATERAL (
  SELECT stored.id, stored.name, stored.expired_before, stored.positions, stored.holes
  FROM queen.durable_partition AS stored WHERE stored.id = candidate.partition_id OFFSET 0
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
CROSS JOIN LATERAL queen.backlog(
  part.id, $2::text, queen.pending_from(cur.committed, oldest.first_offset, part.expired_before, newest.next_offset),
  newest.next_offset, part.positions, part.holes, grp.has_reservations
) AS backlog
CROSS JOIN LATERAL (
  SELECT queen.blocking_offset(cur.committed, cur.batch_end, grp.conflation, backlog.pending_from) AS message_offset
) AS blocking
WHERE blocking.message_offset < newest.next_offset AND ($4::text IS NOT NULL OR NOT cur.is_untried)
ORDER BY is_running, cur.since_us, part.id
LIMIT $5::bigint
