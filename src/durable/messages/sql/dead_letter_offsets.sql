-- Lists the offsets of the newest dead letters of each partition.
-- $1 partition ids, $2 minimum offset, $3 limit per partition
SELECT dead.partition_id, dead.message_offset
FROM unnest($1::bigint[]) AS requested (id)
CROSS JOIN LATERAL (
  SELECT stored.* FROM queen.dead_letter AS stored
  WHERE stored.partition_id = requested.id AND stored.message_offset >= $2::bigint
  ORDER BY stored.id DESC LIMIT $3::bigint
) AS dead
