-- Lists a queue's partitions by name. If none match, returns one row that has only queue_exists.
-- $1 tenant, $2 queue, $3 after name, $4 written since (us), $5 limit
SELECT found.id IS NOT NULL AS queue_exists, part.*
FROM (SELECT 1) AS one_row
LEFT JOIN LATERAL (
  SELECT queue.id FROM queen.durable_queue AS queue
  WHERE queue.tenant = $1::uuid AND queue.name = $2::text
) AS found ON true
LEFT JOIN LATERAL (
  SELECT stored.name, stored.id, oldest.first_offset, newest.next_offset AS next_offset,
         coalesce(newest.stored_us, stored.created_us) AS written_us
  FROM queen.durable_partition AS stored
  LEFT JOIN LATERAL (
    SELECT segment.base_offset + segment.count AS next_offset,
           greatest(segment.created_us, segment.stored_us) AS stored_us
    FROM queen.durable_segment AS segment WHERE segment.partition_id = stored.id
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest ON true
  LEFT JOIN LATERAL (
    SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
    WHERE segment.partition_id = stored.id ORDER BY segment.base_offset LIMIT 1
  ) AS oldest ON true
  WHERE stored.queue_id = found.id
    AND ($3::text IS NULL OR stored.name > $3::text)
    AND ($4::bigint IS NULL OR coalesce(newest.stored_us, stored.created_us) >= $4::bigint)
  ORDER BY stored.name LIMIT $5::bigint
) AS part ON true
