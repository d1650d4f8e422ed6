-- Lists consumer groups with their total lag and progress, one row per group and queue.
--
-- A segment is a row of consecutive messages; a partition's oldest and newest segments give its
-- offset range (`extents`), which is read once for all groups. queen.backlog gives the part of it
-- that the group has yet to consume. See queue_stats.sql for the access pattern.
--
-- A cursor `is_running` while it has a first delivery, and the lease that the pop asked for has not
-- passed since that delivery or the last ack. Extensions do not count, because they can go on forever.
-- It `is_untried` if its next message was only released with a batch in which an earlier one failed.
--
-- `blocking` is the message that has awaited an ack the longest, preferably one that is not running,
-- or else the oldest pending one. It is an array of 0, 1 (running) or 2 (pending), that time, its
-- partition id, its offset and its deliveries.
-- An ack of earlier messages of the same delivery resets `attempts`, hence the minimum.
-- $1 tenant, $2 limit, $3 offset, $4 queue (NULL: all), $5 permitted queues (NULL: all),
-- $6 group (NULL: all), $7 and $8 the queue and group after which to start, $9 the partitions of a
-- large queue to examine, as in queue_stats.sql, $10 the total cost for queen.sampled_queues, $11 text
-- in the name of the group or queue (NULL: any)
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), page AS MATERIALIZED (
  SELECT id, queue, name, mode, from_us, created_us, conflation FROM queen.durable_group AS grp
  WHERE grp.tenant = $1::uuid AND ($4::text IS NULL OR grp.queue = $4::text)
    AND ($5::text[] IS NULL OR grp.queue LIKE ANY ($5::text[]))
    AND ($6::text IS NULL OR grp.name = $6::text) AND (grp.queue, grp.name) > ($7::text, $8::text)
    AND ($11::text IS NULL OR strpos(lower(grp.name), lower($11::text COLLATE "C")) > 0
         OR strpos(lower(grp.queue), lower($11::text COLLATE "C")) > 0)
  ORDER BY grp.queue, grp.name LIMIT $2::bigint OFFSET $3::bigint
), selected AS MATERIALIZED (
  SELECT queue.id, names.queue AS name,
         greatest((queue.options->>'delay_s')::bigint, (queue.options->>'window_s')::bigint) AS delay_s
  FROM (SELECT DISTINCT page.queue FROM page) AS names
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.options FROM queen.durable_queue AS stored
    WHERE stored.tenant = $1::uuid AND stored.name = names.queue OFFSET 0
  ) AS queue
), queues AS MATERIALIZED (
  SELECT selected.*, EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = selected.id OFFSET 0) AS has_reservations,
    $9::bigint[] IS NULL AND id IN (SELECT queen.sampled_queues(ARRAY(SELECT id FROM selected), $10::bigint)) AS is_large
  FROM selected
), extents AS MATERIALIZED (
  SELECT queues.name AS queue, part.id, newest.next_offset, newest.base_offset AS newest_base,
         newest.created_us AS newest_us, oldest.first_offset, part.expired_before, part.positions, part.holes,
         queues.has_reservations
  FROM queues
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.expired_before, stored.positions, stored.holes
    FROM queen.durable_partition AS stored
    WHERE NOT queues.is_large
      AND CASE WHEN $9::bigint[] IS NULL THEN stored.queue_id = queues.id ELSE stored.id = ANY ($9::bigint[]) END
    OFFSET 0
  ) AS part
  LEFT JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset, segment.base_offset, segment.created_us
    FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest ON true
  LEFT JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest ON true
), cursors AS MATERIALIZED (
  SELECT page.id AS group_id, cur.*
  FROM (
    SELECT page.id FROM page JOIN queues ON queues.name = page.queue WHERE NOT queues.is_large OFFSET 0
  ) AS page CROSS JOIN clock
  CROSS JOIN LATERAL (
    SELECT stored.partition_id, stored.committed, stored.batch_end, stored.attempts,
           stored.delivered_us, stored.acked_us, stored.lease_s,
           stored.lease_id IS NULL AND stored.attempts = 0 AND stored.retries = 0 AS is_untried,
           stored.lease_id IS NOT NULL AND stored.lease_until_us > clock.now_us AS is_leased
    FROM queen.durable_cursor AS stored WHERE stored.group_id = page.id
      AND ($9::bigint[] IS NULL OR stored.partition_id BETWEEN ($9::bigint[])[1] AND ($9::bigint[])[cardinality($9::bigint[])])
    OFFSET 0
  ) AS cur
), positions AS (
  SELECT page.id AS group_id, extents.*, cursors.committed, cursors.batch_end, cursors.attempts, cursors.delivered_us, cursors.acked_us,
         cursors.is_untried, cursors.partition_id IS NOT NULL AS is_stored, coalesce(cursors.is_leased, false) AS is_leased,
         cursors.is_leased AND cursors.attempts <= 1
           AND greatest(cursors.delivered_us, cursors.acked_us) + cursors.lease_s * 1000000::bigint > clock.now_us AS is_running,
         queen.blocking_offset(cursors.committed, cursors.batch_end, page.conflation, backlog.pending_from), backlog.*
  FROM extents CROSS JOIN clock
  JOIN page ON page.queue = extents.queue
  LEFT JOIN cursors ON cursors.group_id = page.id AND cursors.partition_id = extents.id
  CROSS JOIN LATERAL queen.backlog(
    extents.id, page.name, queen.pending_from(cursors.committed, extents.first_offset, extents.expired_before, extents.next_offset),
    extents.next_offset, extents.positions, extents.holes, extents.has_reservations
  ) AS backlog
), totals AS MATERIALIZED (
  SELECT positions.group_id, count(*) FILTER (WHERE positions.is_leased) AS members,
         count(*) FILTER (WHERE positions.is_stored) AS cursors,
         count(*) FILTER (WHERE positions.next_offset > positions.pending_from) AS lagging_partitions,
         count(*) FILTER (WHERE positions.next_offset > positions.pending_from AND NOT positions.is_leased) AS ready_partitions,
         coalesce(sum(least(positions.batch_end - positions.committed, positions.unconsumed))
                  FILTER (WHERE positions.is_leased), 0)::bigint AS processing,
         coalesce(sum(positions.pending), 0)::bigint AS lag,
         coalesce(max(clock.now_us - coalesce(first_pending.created_us, positions.newest_us))
                  FILTER (WHERE positions.next_offset > positions.pending_from), 0)::bigint AS lag_us,
         max(positions.delivered_us) AS delivered_us, max(positions.acked_us) AS acked_us,
         min(greatest(positions.delivered_us, positions.acked_us)) FILTER (WHERE positions.is_running) AS running_us,
         min(CASE WHEN positions.batch_end > positions.committed AND positions.delivered_us > 0 AND NOT positions.is_untried
             THEN ARRAY[positions.is_running::integer, greatest(positions.delivered_us, positions.acked_us), positions.id,
                        positions.blocking_offset, greatest(positions.attempts, 1)]
             ELSE ARRAY[2, coalesce(first_pending.created_us, positions.newest_us), positions.id,
                        positions.blocking_offset, 0]
             END) FILTER (WHERE positions.next_offset > positions.blocking_offset) AS blocking
  FROM positions CROSS JOIN clock
  LEFT JOIN LATERAL (
    SELECT segment.created_us FROM queen.durable_segment AS segment
    WHERE positions.pending_from < positions.newest_base
      AND segment.partition_id = positions.id AND segment.base_offset <= positions.pending_from
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS first_pending ON true
  GROUP BY positions.group_id
)
SELECT page.id, page.name, page.queue, page.mode, page.from_us, page.created_us, page.conflation,
       coalesce(totals.members, 0) AS members, coalesce(totals.cursors, 0) AS cursors,
       coalesce(totals.lagging_partitions, 0) AS lagging_partitions,
       coalesce(totals.lag, 0) AS lag, greatest(coalesce(totals.lag_us, 0), 0) AS lag_us,
       coalesce(totals.delivered_us, 0) AS delivered_us, coalesce(totals.acked_us, 0) AS acked_us,
       coalesce(totals.ready_partitions, 0) AS ready_partitions, coalesce(totals.processing, 0) AS processing,
       totals.running_us, totals.blocking, CASE WHEN queues.is_large THEN queues.id END AS large_queue_id,
       coalesce(queues.delay_s, 0) * 1000000 AS delay_us, clock.now_us
FROM page CROSS JOIN clock LEFT JOIN totals ON totals.group_id = page.id
LEFT JOIN queues ON queues.name = page.queue
ORDER BY page.queue, page.name
