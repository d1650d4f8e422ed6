-- Finds the newest segments (rows of consecutive messages) that may contain a transaction id.
-- `hashes` concatenates the 8-byte transaction id hashes of a segment's messages.
-- $1 partition id, $2 before offset, $3 hash, $4 limit
SELECT segment.base_offset, segment.hashes
FROM queen.durable_segment AS segment
WHERE segment.partition_id = $1::bigint AND segment.base_offset < $2::bigint
  AND position($3::bytea IN segment.hashes) > 0
ORDER BY segment.base_offset DESC LIMIT $4::bigint
