-- Lists a queue's partitions by name. Their ranges start after the purged messages.
-- $1 queue id, $2 after name, $3 written since (us), $4 limit
SELECT stored.name, stored.id, greatest(oldest.first_offset, stored.purged_before) AS first_offset, newest.next_offset,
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
-- The subquery hides the id from the planner, whose statistics may show a large queue as empty.
WHERE stored.queue_id = (SELECT $1::bigint)
  AND ($2::text IS NULL OR stored.name > $2::text)
  AND ($3::bigint IS NULL OR coalesce(newest.stored_us, stored.created_us) >= $3::bigint)
ORDER BY stored.name LIMIT $4::bigint
