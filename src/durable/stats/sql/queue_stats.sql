-- Lists queues by name with statistics aggregated over their partitions.
--
-- The cost depends on the number of partitions and cursors, not of messages. A partition's offset
-- range takes two index lookups, one for its oldest segment and one for its newest. Cursors are read
-- per group and hash-joined. Segment and byte counts are extrapolated from the newest segment. Time
-- lag takes a third lookup unless the first pending message is in the newest segment. OFFSET 0 keeps
-- the planner from turning an index lookup into a join. queen.has_reservations would be planned anew
-- for each queue, which nearly doubles the cost of small queues, so its test is repeated here.
--
-- The partitions of a queue that `is_large` are left out. stats/large.rs examines them a page at a
-- time, by passing their sorted ids as $14, and then also gets the figures of each.
--
-- $1 tenant, $2 queue, $3 namespace, $4 task, $5 group (NULL: the slowest), $6 after name, $7 limit,
-- $8 offset, $9 compute time lag, $10 name prefix, $11 permitted queues (NULL: all), $12 partitions to
-- examine, $13 cursors and dead letters to examine, $15 the total cost for queen.sampled_queues,
-- $16 'namespace' or 'task' to select the queues in which that is from $17 to $18.
-- If is_over_limit is set, the figures are wrong.
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), selected AS MATERIALIZED (
  SELECT queue.* FROM queen.durable_queue AS queue
  WHERE queue.tenant = $1::uuid
    AND ($2::text IS NULL OR queue.name = $2::text)
    AND ($3::text IS NULL OR queue.namespace = $3::text)
    AND ($4::text IS NULL OR queue.task = $4::text)
    AND CASE $16::text
      WHEN 'namespace' THEN queue.namespace <> '' AND queue.namespace BETWEEN $17::text AND $18::text
      WHEN 'task' THEN queue.task <> '' AND queue.task BETWEEN $17::text AND $18::text
      ELSE true END
    AND ($6::text IS NULL OR queue.name > $6::text)
    AND ($11::text[] IS NULL OR queue.name LIKE ANY ($11::text[]))
    -- Unlike starts_with, LIKE uses the index in all supported versions.
    AND ($10::text IS NULL OR queue.name LIKE regexp_replace($10::text, '[!%_]', E'!\\&', 'g') || '%' ESCAPE '!')
  ORDER BY queue.name LIMIT $7::bigint OFFSET $8::bigint
), page AS MATERIALIZED (
  SELECT selected.*, EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = selected.id OFFSET 0) AS has_reservations,
    $14::bigint[] IS NULL AND id IN (SELECT queen.sampled_queues(ARRAY(SELECT id FROM selected), $15::bigint)) AS is_large
  FROM selected
), groups AS MATERIALIZED (
  SELECT page.id AS queue_id, grp.id
  FROM page
  CROSS JOIN LATERAL (
    SELECT stored.id FROM queen.durable_group AS stored
    WHERE stored.tenant = $1::uuid AND stored.queue = page.name AND ($5::text IS NULL OR stored.name = $5::text) OFFSET 0
  ) AS grp
  WHERE NOT page.is_large
), group_counts AS MATERIALIZED (
  SELECT groups.queue_id, count(*) AS groups FROM groups GROUP BY groups.queue_id
), positions AS MATERIALIZED (
  SELECT cur.partition_id, count(*) AS groups, min(cur.committed) AS committed,
         max(CASE WHEN cur.is_leased THEN cur.batch_end - cur.committed ELSE 0 END) AS processing,
         count(*) FILTER (WHERE cur.is_leased) AS leases,
         count(*) FILTER (WHERE cur.retries > 0) AS failed
  FROM (
    SELECT one.* FROM groups CROSS JOIN clock
    CROSS JOIN LATERAL (
      SELECT stored.partition_id, stored.committed, stored.batch_end, stored.retries,
             stored.lease_id IS NOT NULL AND stored.lease_until_us > clock.now_us AS is_leased
      FROM queen.durable_cursor AS stored WHERE stored.group_id = groups.id
        AND ($14::bigint[] IS NULL OR stored.partition_id BETWEEN ($14::bigint[])[1] AND ($14::bigint[])[cardinality($14::bigint[])])
      OFFSET 0
    ) AS one
    LIMIT $13::bigint + 1
  ) AS cur
  GROUP BY cur.partition_id
), dead AS MATERIALIZED (
  SELECT letter.queue_id, count(*) AS letters
  FROM (
    SELECT page.id AS queue_id FROM page
    CROSS JOIN LATERAL (SELECT FROM queen.dead_letter AS stored WHERE stored.queue_id = page.id OFFSET 0) AS one
    WHERE $14::bigint[] IS NULL
    LIMIT $13::bigint + 1
  ) AS letter
  GROUP BY letter.queue_id
), extents AS MATERIALIZED (
  SELECT page.id AS queue_id, part.id, newest.next_offset, newest.base_offset AS newest_base,
         newest.created_us AS newest_us, newest.count AS newest_count, newest.bytes AS newest_bytes,
         oldest.first_offset, part.expired_before, part.positions, part.holes, part.purged_before, page.has_reservations
  FROM page
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.expired_before, stored.positions, stored.holes, stored.purged_before
    FROM queen.durable_partition AS stored
    WHERE NOT page.is_large
      AND CASE WHEN $14::bigint[] IS NULL THEN stored.queue_id = page.id ELSE stored.id = ANY ($14::bigint[]) END
    OFFSET 0
  ) AS part
  LEFT JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset, segment.base_offset, segment.created_us,
           segment.count::bigint AS count,
           octet_length(segment.payload)::bigint + octet_length(segment.hashes) AS bytes
    FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest ON true
  LEFT JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest ON true
  LIMIT $12::bigint + 1
), parts AS (
  SELECT extents.*, coalesce(positions.processing, 0) AS processing, coalesce(positions.leases, 0) AS leases,
         coalesce(positions.failed, 0) AS failed, backlog.*
  FROM extents
  LEFT JOIN group_counts ON group_counts.queue_id = extents.queue_id
  LEFT JOIN positions ON positions.partition_id = extents.id
  CROSS JOIN LATERAL queen.backlog(extents.id, $5::text, queen.pending_from(
    -- A group without a cursor starts at the oldest message.
    CASE WHEN positions.groups = group_counts.groups THEN positions.committed END,
    extents.first_offset, extents.expired_before, extents.next_offset
  ), extents.next_offset, extents.positions, extents.holes, extents.has_reservations) AS backlog
), totals AS MATERIALIZED (
  SELECT parts.queue_id, count(*) AS partitions,
         coalesce(sum(parts.next_offset - parts.first_offset), 0)::bigint AS stored,
         sum(greatest(parts.purged_before - parts.first_offset, 0))::bigint AS purged,
         coalesce(sum(parts.pending), 0)::bigint AS pending,
         coalesce(sum(least(parts.processing, parts.unconsumed)), 0)::bigint AS processing,
         sum(parts.failed)::bigint AS failed, sum(parts.leases)::bigint AS leases,
         coalesce(sum((parts.next_offset - parts.first_offset + parts.newest_count - 1)
                      / parts.newest_count), 0)::bigint AS segments,
         coalesce(sum((parts.next_offset - parts.first_offset) * parts.newest_bytes
                      / parts.newest_count), 0)::bigint AS bytes,
         count(*) FILTER (WHERE parts.unconsumed > 0) AS partitions_pending,
         count(*) FILTER (WHERE parts.unconsumed > 0 AND parts.processing = 0) AS partitions_ready,
         coalesce(min(parts.unconsumed) FILTER (WHERE parts.unconsumed > 0), 0)::bigint AS pending_min,
         coalesce(max(parts.unconsumed), 0)::bigint AS pending_max,
         coalesce(sum(age.us), 0)::bigint AS lag_sum_us,
         coalesce(min(age.us), 0)::bigint AS lag_min_us,
         coalesce(max(age.us), 0)::bigint AS lag_max_us,
         coalesce(sum(new_group.pending), 0)::bigint AS live,
         count(*) FILTER (WHERE new_group.unconsumed > 0) AS partitions_live,
         array_agg(parts.id) FILTER (WHERE $14::bigint[] IS NOT NULL) AS each_id,
         array_agg(parts.pending) FILTER (WHERE $14::bigint[] IS NOT NULL) AS each_pending,
         array_agg(clock.now_us - age.us) FILTER (WHERE $14::bigint[] IS NOT NULL) AS each_oldest_us
  FROM parts CROSS JOIN clock
  -- The backlog of a group that does not exist yet. Only a sample needs it.
  LEFT JOIN LATERAL (
    SELECT * FROM queen.backlog(
      parts.id, '', queen.pending_from(NULL, parts.first_offset, parts.expired_before, parts.next_offset),
      parts.next_offset, parts.positions, parts.holes, parts.has_reservations
    ) WHERE $14::bigint[] IS NOT NULL OFFSET 0
  ) AS new_group ON true
  LEFT JOIN LATERAL (
    SELECT segment.created_us FROM queen.durable_segment AS segment
    WHERE $9::boolean AND parts.pending_from < parts.newest_base
      AND segment.partition_id = parts.id AND segment.base_offset <= parts.pending_from
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS first_pending ON true
  CROSS JOIN LATERAL (
    SELECT CASE WHEN $9::boolean AND parts.pending_from < parts.next_offset
           THEN greatest(clock.now_us - coalesce(first_pending.created_us, parts.newest_us), 0) END AS us
  ) AS age
  GROUP BY parts.queue_id
)
SELECT page.id, page.name, page.namespace, page.task, page.options::text AS options, page.created_us,
       page.expired_dlq, page.expired_forwarded, page.expired_dropped,
       clock.now_us, page.is_large, totals.each_id, totals.each_pending, totals.each_oldest_us,
       coalesce(totals.live, 0) AS live, coalesce(totals.partitions_live, 0) AS partitions_live,
       coalesce(totals.partitions, 0) AS partitions, coalesce(totals.stored, 0) AS stored,
       coalesce(totals.purged, 0) AS purged,
       coalesce(totals.pending, 0) AS pending, coalesce(totals.processing, 0) AS processing,
       coalesce(totals.failed, 0) AS failed, coalesce(totals.leases, 0) AS leases,
       coalesce(totals.segments, 0) AS segments, coalesce(totals.bytes, 0) AS bytes,
       coalesce(totals.partitions_pending, 0) AS partitions_pending,
       coalesce(totals.partitions_ready, 0) AS partitions_ready,
       coalesce(totals.pending_min, 0) AS pending_min, coalesce(totals.pending_max, 0) AS pending_max,
       coalesce(totals.lag_sum_us, 0) AS lag_sum_us, coalesce(totals.lag_min_us, 0) AS lag_min_us,
       coalesce(totals.lag_max_us, 0) AS lag_max_us,
       coalesce(dead.letters, 0) AS dead_letters,
       (SELECT coalesce(sum(partitions), 0) > $12::bigint FROM totals)
         OR (SELECT coalesce(sum(positions.groups), 0) > $13::bigint FROM positions)
         OR (SELECT coalesce(sum(letters), 0) > $13::bigint FROM dead) AS is_over_limit
FROM page CROSS JOIN clock LEFT JOIN totals ON totals.queue_id = page.id
LEFT JOIN dead ON dead.queue_id = page.id
ORDER BY page.name
