-- Lists segment sizes for each partition, from the segment that contains the offset to the one that
-- reaches the partition's byte limit. Payloads are not read.
-- $1 partition ids, $2 offsets, $3 byte limits, $4 segments per partition
SELECT requested.ordinal, candidate.base_offset, candidate.bytes
FROM (
  SELECT unnest($1::bigint[]) AS partition_id, unnest($2::bigint[]) AS first_offset,
         unnest($3::bigint[]) AS max_bytes, generate_subscripts($1::bigint[], 1)::bigint AS ordinal
) AS requested
CROSS JOIN LATERAL (
  SELECT next.base_offset, next.bytes, sum(next.bytes) OVER (ORDER BY next.base_offset) AS running
  FROM (
    SELECT stored.base_offset, octet_length(stored.payload)::bigint AS bytes
    FROM queen.durable_segment AS stored
    WHERE stored.partition_id = requested.partition_id
      AND stored.base_offset >= coalesce((
        SELECT containing.base_offset FROM queen.durable_segment AS containing
        WHERE containing.partition_id = requested.partition_id AND containing.base_offset <= requested.first_offset
        ORDER BY containing.base_offset DESC LIMIT 1
      ), 0) AND NOT queen.is_emptied(stored.hashes, stored.payload)
    ORDER BY stored.base_offset LIMIT $4::bigint
  ) AS next
) AS candidate
WHERE candidate.running - candidate.bytes < requested.max_bytes
ORDER BY requested.ordinal, candidate.base_offset
