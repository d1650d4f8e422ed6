-- Returns the offset range of each requested partition that exists, with its 1-based array index.
-- The range starts after the purged messages.
-- $1 tenant, $2 queue names, $3 partition names
SELECT requested.ordinal, part.id, greatest(oldest.first_offset, part.purged_before) AS first_offset,
       newest.next_offset
FROM (
  SELECT unnest($2::text[]) AS queue, unnest($3::text[]) AS partition,
         generate_subscripts($2::text[], 1)::bigint AS ordinal
) AS requested
CROSS JOIN LATERAL (
  SELECT stored.id FROM queen.durable_queue AS stored
  WHERE stored.tenant = $1::uuid AND stored.name = requested.queue OFFSET 0
) AS queue
CROSS JOIN LATERAL (
  SELECT stored.id, stored.purged_before FROM queen.durable_partition AS stored
  WHERE stored.queue_id = queue.id AND stored.name = requested.partition OFFSET 0
) AS part
LEFT JOIN LATERAL (
  SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
  WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
) AS oldest ON true
LEFT JOIN LATERAL (
  SELECT segment.base_offset + segment.count AS next_offset
  FROM queen.durable_segment AS segment WHERE segment.partition_id = part.id
  ORDER BY segment.base_offset DESC LIMIT 1
) AS newest ON true
ORDER BY requested.ordinal
