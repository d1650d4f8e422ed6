-- Lists a consumer group's cursors (its position in each partition) with their lag. A queue in
-- which the group has no cursor yields one row with a NULL partition.
--
-- A segment is a row of consecutive messages; a partition's oldest and newest segments give its
-- offset range. queen.backlog gives the part of it that the group has yet to consume.
--
-- If a group `has_many` cursors, the partitions are read in name order until the page is full, instead
-- of sorting all cursors.
-- $1 tenant, $2 group, $3 limit, $4 offset, $5 permitted queues (NULL: all), $6 and $7 the queue and
-- partition after which to start ($7 NULL: after the whole queue)
SELECT page.queue, page.conflation, page.partition, page.lease_id, page.settled_us, page.settled_count,
       backlog.pending AS lag,
       greatest(page.now_us - first_pending.created_us, 0) AS lag_us
FROM (
  SELECT grp.queue, grp.conflation, part.name AS partition, part.id, cursor.committed, cursor.settled_us,
         part.expired_before, part.positions, part.holes, cursor.settled_count, clock.now_us, grp.has_reservations,
         CASE WHEN cursor.lease_until_us > clock.now_us THEN cursor.lease_id END AS lease_id
  FROM (
    SELECT queen.now_us() AS now_us
  ) AS clock
  CROSS JOIN (
    SELECT stored.id, stored.queue, stored.conflation,
           EXISTS (SELECT FROM queen.durable_cursor WHERE group_id = stored.id OFFSET 20000) AS has_many,
           (SELECT EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = queue.id OFFSET 0)
            FROM queen.durable_queue AS queue WHERE tenant = $1::uuid AND name = stored.queue) AS has_reservations
    FROM queen.durable_group AS stored
    WHERE stored.tenant = $1::uuid AND stored.name = $2::text AND stored.queue >= $6::text
      AND ($5::text[] IS NULL OR stored.queue LIKE ANY ($5::text[]))
    -- Each queue but $6 yields a row, which limits the queues to read.
    ORDER BY stored.queue LIMIT $3::bigint + $4::bigint + 1
  ) AS grp
  LEFT JOIN LATERAL (
    SELECT cur.* FROM queen.durable_cursor AS cur WHERE NOT grp.has_many AND cur.group_id = grp.id
    UNION ALL (
      SELECT cur.* FROM queen.durable_partition AS named
      CROSS JOIN LATERAL (
        SELECT * FROM queen.durable_cursor WHERE group_id = grp.id AND partition_id = named.id OFFSET 0
      ) AS cur
      WHERE grp.has_many
        AND named.queue_id = (SELECT id FROM queen.durable_queue WHERE tenant = $1::uuid AND name = grp.queue)
        AND named.name > CASE grp.queue WHEN $6::text THEN $7::text ELSE '' END COLLATE "C"
      ORDER BY named.name LIMIT $3::bigint + $4::bigint
    )
    OFFSET 0
  ) AS cursor ON true
  LEFT JOIN LATERAL (
    SELECT stored.id, stored.name, stored.expired_before, stored.positions, stored.holes
    FROM queen.durable_partition AS stored
    WHERE stored.id = cursor.partition_id OFFSET 0
  ) AS part ON true
  WHERE grp.queue > $6::text OR part.name > $7::text
  ORDER BY grp.queue, part.name LIMIT $3::bigint OFFSET $4::bigint
) AS page
LEFT JOIN LATERAL (
  SELECT segment.base_offset + segment.count AS next_offset
  FROM queen.durable_segment AS segment WHERE segment.partition_id = page.id
  ORDER BY segment.base_offset DESC LIMIT 1
) AS newest ON true
LEFT JOIN LATERAL (
  SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
  WHERE segment.partition_id = page.id ORDER BY segment.base_offset LIMIT 1
) AS oldest ON true
CROSS JOIN LATERAL queen.backlog(
  page.id, $2::text, queen.pending_from(page.committed, oldest.first_offset, page.expired_before, newest.next_offset),
  newest.next_offset, page.positions, page.holes, page.has_reservations
) AS backlog
LEFT JOIN LATERAL (
  SELECT segment.created_us FROM queen.durable_segment AS segment
  WHERE backlog.pending_from < newest.next_offset
    AND segment.partition_id = page.id AND segment.base_offset <= backlog.pending_from
  ORDER BY segment.base_offset DESC LIMIT 1
) AS first_pending ON true
ORDER BY page.queue, page.partition
