-- Lists the (group, partition) pairs that lag, oldest pending message first.
--
-- A segment is a row of consecutive messages; a partition's oldest and newest segments give its
-- offset range (`extents`). queen.backlog gives the part of it that the group has yet to consume. See
-- stats/sql/queue_stats.sql for the access pattern.
-- $1 tenant, $2 minimum lag (us), $3 limit, $4 offset, $5 permitted queues (NULL: all), $6 the partitions
-- to examine in large queues, as in stats/sql/top_partitions.sql
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), grp AS MATERIALIZED (
  SELECT stored.id, stored.name, stored.queue FROM queen.durable_group AS stored
  WHERE stored.tenant = $1::uuid AND ($5::text[] IS NULL OR stored.queue LIKE ANY ($5::text[]))
), queues AS MATERIALIZED (
  SELECT queue.id, names.queue AS name, translate($6::text::jsonb ->> queue.id::text, '[]', '{}')::bigint[] AS only_ids,
         EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = queue.id OFFSET 0) AS has_reservations
  FROM (SELECT DISTINCT grp.queue FROM grp) AS names
  CROSS JOIN LATERAL (
    SELECT stored.id FROM queen.durable_queue AS stored
    WHERE stored.tenant = $1::uuid AND stored.name = names.queue OFFSET 0
  ) AS queue
), extents AS MATERIALIZED (
  SELECT queues.name AS queue, part.id, part.name, newest.next_offset, newest.base_offset AS newest_base,
         newest.created_us AS newest_us, oldest.first_offset, part.expired_before, part.positions, part.holes,
         queues.has_reservations
  FROM queues
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.name, stored.expired_before, stored.positions, stored.holes
    FROM (
      SELECT * FROM queen.durable_partition WHERE queues.only_ids IS NULL AND queue_id = queues.id
      UNION ALL
      SELECT * FROM queen.durable_partition WHERE id = ANY (queues.only_ids)
    ) AS stored OFFSET 0
  ) AS part
  CROSS JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset, segment.base_offset, segment.created_us
    FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest
  CROSS JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest
), cursors AS MATERIALIZED (
  SELECT grp.id AS group_id, cur.*
  FROM (SELECT grp.id, queues.only_ids FROM grp JOIN queues ON queues.name = grp.queue OFFSET 0) AS grp
  CROSS JOIN clock
  CROSS JOIN LATERAL (
    SELECT stored.partition_id, stored.committed, stored.settled_us,
           CASE WHEN stored.lease_until_us > clock.now_us THEN stored.lease_id END AS lease_id
    FROM (
      SELECT * FROM queen.durable_cursor WHERE grp.only_ids IS NULL AND group_id = grp.id
      UNION ALL
      SELECT * FROM queen.durable_cursor WHERE group_id = grp.id AND partition_id = ANY (grp.only_ids)
    ) AS stored OFFSET 0
  ) AS cur
), positions AS (
  SELECT grp.name AS group_name, extents.*, cursors.lease_id, cursors.settled_us, backlog.*
  FROM extents
  JOIN grp ON grp.queue = extents.queue
  LEFT JOIN cursors ON cursors.group_id = grp.id AND cursors.partition_id = extents.id
  CROSS JOIN LATERAL queen.backlog(
    extents.id, grp.name, queen.pending_from(cursors.committed, extents.first_offset, extents.expired_before, extents.next_offset),
    extents.next_offset, extents.positions, extents.holes, extents.has_reservations
  ) AS backlog
  WHERE backlog.unconsumed > 0
), ages AS (
  SELECT positions.*, coalesce(first_pending.created_us, positions.newest_us) AS oldest_us, clock.now_us
  FROM positions CROSS JOIN clock
  LEFT JOIN LATERAL (
    SELECT segment.created_us FROM queen.durable_segment AS segment
    WHERE positions.pending_from < positions.newest_base
      AND segment.partition_id = positions.id AND segment.base_offset <= positions.pending_from
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS first_pending ON true
)
SELECT ages.group_name, ages.queue, ages.name AS partition, ages.id AS partition_id, ages.lease_id,
       ages.pending AS lag,
       ages.now_us - ages.oldest_us AS lag_us, ages.oldest_us,
       ages.settled_us
FROM ages
WHERE ages.now_us - ages.oldest_us > $2::bigint
ORDER BY ages.oldest_us, ages.queue, ages.id, ages.group_name
LIMIT $3::bigint OFFSET $4::bigint
