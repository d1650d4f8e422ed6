-- Reads segments by primary key, in the order requested. Deleted segments are omitted.
-- $1 partition ids, $2 base offsets
SELECT requested.ordinal, stored.base_offset, stored.count, stored.payload
FROM (
  SELECT unnest($1::bigint[]) AS partition_id, unnest($2::bigint[]) AS base_offset,
         generate_subscripts($1::bigint[], 1)::bigint AS ordinal
) AS requested
CROSS JOIN LATERAL (
  SELECT segment.base_offset, segment.count, segment.payload FROM queen.durable_segment AS segment
  WHERE segment.partition_id = requested.partition_id AND segment.base_offset = requested.base_offset
    AND NOT queen.is_emptied(segment.hashes, segment.payload) OFFSET 0
) AS stored
ORDER BY requested.ordinal
