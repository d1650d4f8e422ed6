-- Lists a queue's partitions by name with their message counts. oldest_us_le is the little-endian
-- timestamp of the oldest record, which follows its length (4 bytes) and flags (1 byte).
-- $1 tenant, $2 queue name, $3 group (NULL: the slowest), $4 after name, $5 limit, $6 offset
WITH queue AS MATERIALIZED (
  SELECT id FROM queen.durable_queue WHERE tenant = $1::uuid AND name = $2::text
)
SELECT page.id, page.name, page.created_us,
       coalesce(newest.next_offset - oldest.first_offset, 0) AS stored,
       greatest(page.purged_before - oldest.first_offset, 0) AS purged,
       backlog.pending,
       coalesce(least(progress.processing, backlog.unconsumed), 0) AS processing,
       progress.failed, newest.created_us AS newest_us, (
         SELECT substring(segment.payload FROM 6 FOR 8) FROM queen.durable_segment AS segment
         WHERE segment.partition_id = page.id AND segment.base_offset >= oldest.first_offset
         ORDER BY segment.base_offset LIMIT 1
       ) AS oldest_us_le,
       (SELECT count(*) FROM queen.dead_letter AS dead WHERE dead.partition_id = page.id) AS dead_letters
FROM (
  SELECT queen.now_us() AS now_us, ARRAY(
    SELECT grp.id FROM queen.durable_group AS grp
    WHERE grp.tenant = $1::uuid AND grp.queue = $2::text AND ($3::text IS NULL OR grp.name = $3::text)
  ) AS groups, (SELECT queen.has_reservations(id) FROM queue) OFFSET 0
) AS clock
CROSS JOIN (
  SELECT stored.id, stored.name, stored.created_us, stored.expired_before, stored.positions, stored.holes,
         stored.purged_before
  FROM queen.durable_partition AS stored
  WHERE stored.queue_id = (SELECT id FROM queue) AND ($4::text IS NULL OR stored.name > $4::text)
  ORDER BY stored.name LIMIT $5::bigint OFFSET $6::bigint
) AS page
LEFT JOIN LATERAL (
  SELECT segment.base_offset + segment.count AS next_offset, segment.created_us
  FROM queen.durable_segment AS segment WHERE segment.partition_id = page.id
  ORDER BY segment.base_offset DESC LIMIT 1
) AS newest ON true
LEFT JOIN LATERAL (
  SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
  WHERE segment.partition_id = page.id ORDER BY segment.base_offset LIMIT 1
) AS oldest ON true
CROSS JOIN LATERAL (
  SELECT coalesce(min(coalesce(cursor.committed, 0)), 0) AS committed,
         coalesce(max(CASE WHEN cursor.lease_id IS NOT NULL AND cursor.lease_until_us > clock.now_us
                      THEN cursor.batch_end - cursor.committed END), 0) AS processing,
         count(*) FILTER (WHERE cursor.retries > 0) AS failed
  FROM unnest(clock.groups) AS grp (id)
  LEFT JOIN LATERAL (
    SELECT cur.* FROM queen.durable_cursor AS cur
    WHERE cur.group_id = grp.id AND cur.partition_id = page.id OFFSET 0
  ) AS cursor ON true
) AS progress
CROSS JOIN LATERAL queen.backlog(
  page.id, $3::text, queen.pending_from(progress.committed, oldest.first_offset, page.expired_before, newest.next_offset),
  newest.next_offset, page.positions, page.holes, clock.has_reservations
) AS backlog
ORDER BY page.name
