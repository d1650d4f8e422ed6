-- Lists the partitions in which group $2 of tenant $1 has yet to settle a delivered message of queue
-- $3, or only partition $4. At most $5 are returned, in the order of `blocking` in
-- stats/sql/group_stats.sql, which also defines `is_running`. A conflating group was given only the
-- last message of its lease.
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), grp AS MATERIALIZED (
  SELECT stored.id, stored.conflation, queen.has_reservations(queue.id)
  FROM queen.durable_group AS stored
  JOIN queen.durable_queue AS queue ON queue.tenant = $1::uuid AND queue.name = $3::text
  WHERE stored.tenant = $1::uuid AND stored.queue = $3::text AND stored.name = $2::text
)
SELECT part.name AS partition, part.id AS partition_id, cur.attempts, cur.retries, cur.last_error,
       CASE WHEN grp.conflation THEN cur.batch_end - 1 ELSE backlog.pending_from END AS message_offset,
       CASE WHEN cur.is_leased THEN cur.lease_id END AS lease_id,
       clock.now_us - cur.since_us AS unacked_us,
       cur.lease_id IS NULL AND cur.attempts = 0 AND cur.retries = 0 AS is_untried,
       cur.is_leased AND cur.attempts <= 1
         AND cur.since_us + cur.lease_s * 1000000::bigint > clock.now_us AS is_running
FROM grp CROSS JOIN clock
CROSS JOIN LATERAL (
  SELECT stored.*, greatest(stored.delivered_us, stored.acked_us) AS since_us,
         stored.lease_id IS NOT NULL AND stored.lease_until_us > clock.now_us AS is_leased
  FROM queen.durable_cursor AS stored
  WHERE stored.group_id = grp.id AND stored.batch_end > stored.committed AND stored.delivered_us > 0
  OFFSET 0
) AS cur
CROSS JOIN LATERAL (
  SELECT stored.id, stored.name, stored.expired_before, stored.positions, stored.holes
  FROM queen.durable_partition AS stored
  WHERE stored.id = cur.partition_id AND ($4::text IS NULL OR stored.name = $4::text) OFFSET 0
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
WHERE cur.batch_end > backlog.pending_from
ORDER BY is_running, cur.since_us, part.id
LIMIT $5::bigint
