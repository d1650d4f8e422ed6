-- Lists the partitions with the most messages pending for their slowest group. See queue_stats.sql for
-- the access pattern.
-- $1 tenant, $2 queue (NULL: all), $3 limit, $4 permitted queues (NULL: all), $5 partitions to examine,
-- $6 cursors to examine. If is_over_limit is set, the figures are wrong.
-- $7 is a JSON object with the ids of the only partitions to examine in each large queue, by queue id.
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), page AS MATERIALIZED (
  SELECT queue.id, queue.name, translate($7::text::jsonb ->> queue.id::text, '[]', '{}')::bigint[] AS only_ids,
         EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = queue.id OFFSET 0) AS has_reservations
  FROM queen.durable_queue AS queue
  WHERE queue.tenant = $1::uuid AND ($2::text IS NULL OR queue.name = $2::text)
    AND ($4::text[] IS NULL OR queue.name LIKE ANY ($4::text[]))
), groups AS MATERIALIZED (
  SELECT page.id AS queue_id, page.only_ids, grp.id
  FROM page
  CROSS JOIN LATERAL (SELECT id FROM queen.durable_group WHERE tenant = $1::uuid AND queue = page.name OFFSET 0) AS grp
), group_counts AS MATERIALIZED (
  SELECT groups.queue_id, count(*) AS groups FROM groups GROUP BY groups.queue_id
), positions AS MATERIALIZED (
  SELECT cur.partition_id, count(*) AS groups, min(cur.committed) AS committed,
         max(cur.processing) AS processing
  FROM (
    SELECT one.* FROM groups CROSS JOIN clock
    CROSS JOIN LATERAL (
      SELECT stored.partition_id, stored.committed,
             CASE WHEN stored.lease_id IS NOT NULL AND stored.lease_until_us > clock.now_us
             THEN stored.batch_end - stored.committed ELSE 0 END AS processing
      FROM (
        SELECT * FROM queen.durable_cursor WHERE groups.only_ids IS NULL AND group_id = groups.id
        UNION ALL
        SELECT * FROM queen.durable_cursor WHERE group_id = groups.id AND partition_id = ANY (groups.only_ids)
      ) AS stored OFFSET 0
    ) AS one
    LIMIT $6::bigint + 1
  ) AS cur
  GROUP BY cur.partition_id
), extents AS MATERIALIZED (
  SELECT page.id AS queue_id, page.name AS queue, part.id, part.name, newest.next_offset,
         oldest.first_offset, part.expired_before, part.positions, part.holes, page.has_reservations
  FROM page
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.name, stored.expired_before, stored.positions, stored.holes
    FROM (
      SELECT * FROM queen.durable_partition WHERE page.only_ids IS NULL AND queue_id = page.id
      UNION ALL
      SELECT * FROM queen.durable_partition WHERE id = ANY (page.only_ids)
    ) AS stored OFFSET 0
  ) AS part
  LEFT JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset
    FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest ON true
  LEFT JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest ON true
  LIMIT $5::bigint + 1
), parts AS (
  SELECT extents.*, coalesce(positions.processing, 0) AS processing, backlog.*
  FROM extents
  LEFT JOIN group_counts ON group_counts.queue_id = extents.queue_id
  LEFT JOIN positions ON positions.partition_id = extents.id
  CROSS JOIN LATERAL queen.backlog(extents.id, NULL, queen.pending_from(
    -- A group without a cursor starts at the oldest message.
    CASE WHEN positions.groups = group_counts.groups THEN positions.committed END,
    extents.first_offset, extents.expired_before, extents.next_offset
  ), extents.next_offset, extents.positions, extents.holes, extents.has_reservations) AS backlog
), ranked AS MATERIALIZED (
  SELECT parts.queue, parts.id, parts.name, parts.pending_from, parts.pending,
         coalesce(least(parts.processing, parts.unconsumed), 0) AS processing
  FROM parts ORDER BY pending DESC, parts.queue, parts.id LIMIT $3::bigint
)
SELECT ranked.queue, ranked.id, ranked.name, ranked.pending, ranked.processing,
       CASE WHEN first_pending.created_us IS NOT NULL THEN greatest(clock.now_us - first_pending.created_us, 0) END AS lag_us,
       (SELECT count(*) > $5::bigint FROM extents)
         OR (SELECT coalesce(sum(positions.groups), 0) > $6::bigint FROM positions) AS is_over_limit
FROM ranked CROSS JOIN clock
LEFT JOIN LATERAL (
  SELECT segment.created_us FROM queen.durable_segment AS segment
  WHERE ranked.pending > 0 AND segment.partition_id = ranked.id AND segment.base_offset <= ranked.pending_from
  ORDER BY segment.base_offset DESC LIMIT 1
) AS first_pending ON true
ORDER BY ranked.pending DESC, ranked.queue, ranked.id
