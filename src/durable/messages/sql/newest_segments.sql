-- Lists the newest segments (rows of consecutive messages) in a time range until they contain N
-- messages. The newest N messages can only be in the N most recently written partitions. `count`
-- excludes messages created at or after the end time. Purged segments are omitted; a purge never
-- ends inside a segment.
-- $1 tenant, $2 queue, $3 partition, $4 namespace, $5 task, $6 from (us), $7 to (us), $8 N,
-- $9 permitted queues (NULL: all)
WITH candidates AS MATERIALIZED (
  SELECT part.id, part.purged_before, newest.created_us
  FROM queen.durable_queue AS queue
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.purged_before FROM queen.durable_partition AS stored
    WHERE stored.queue_id = queue.id AND ($3::text IS NULL OR stored.name = $3::text) OFFSET 0
  ) AS part
  CROSS JOIN LATERAL (
    SELECT segment.created_us FROM queen.durable_segment AS segment
    WHERE segment.partition_id = part.id AND segment.base_offset >= part.purged_before
      AND NOT queen.is_emptied(segment.hashes, segment.payload)
    ORDER BY segment.base_offset DESC LIMIT 1
  ) AS newest
  WHERE queue.tenant = $1::uuid
    AND ($2::text IS NULL OR queue.name = $2::text)
    AND ($4::text IS NULL OR queue.namespace = $4::text)
    AND ($5::text IS NULL OR queue.task = $5::text)
    AND ($9::text[] IS NULL OR queue.name LIKE ANY ($9::text[]))
    AND newest.created_us >= $6::bigint
), chosen AS MATERIALIZED (
  -- With an end time, the newest partitions may have no message in range, so all are scanned.
  SELECT candidates.id, candidates.purged_before, coalesce((
    SELECT queen.durable_offset_at(candidates.id, $7::bigint) WHERE $7::bigint IS NOT NULL
  ), 9223372036854775807) AS end_offset
  FROM candidates
  ORDER BY candidates.created_us DESC, candidates.id DESC
  LIMIT CASE WHEN $7::bigint IS NULL THEN $8::bigint END
)
SELECT candidate.partition_id, candidate.base_offset, candidate.count, candidate.bytes
FROM (
  SELECT recent.*, sum(recent.count) OVER (
    ORDER BY recent.created_us DESC, recent.partition_id DESC, recent.base_offset DESC
  ) - recent.count AS preceding_total
  FROM chosen
  CROSS JOIN LATERAL (
    SELECT segment.partition_id, segment.base_offset, segment.created_us,
           least(segment.count, chosen.end_offset - segment.base_offset) AS count,
           octet_length(segment.payload)::bigint AS bytes
    FROM queen.durable_segment AS segment
    WHERE segment.partition_id = chosen.id AND segment.base_offset < chosen.end_offset
      AND segment.base_offset >= chosen.purged_before AND NOT queen.is_emptied(segment.hashes, segment.payload)
    ORDER BY segment.base_offset DESC LIMIT $8::bigint
  ) AS recent
  WHERE recent.created_us >= $6::bigint
) AS candidate
WHERE candidate.preceding_total < $8::bigint
ORDER BY candidate.created_us DESC, candidate.partition_id DESC, candidate.base_offset DESC
