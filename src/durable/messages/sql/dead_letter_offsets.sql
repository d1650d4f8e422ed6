-- Lists the offsets that have a dead letter, within one range per partition.
-- $1 partition ids, $2 first offsets, $3 last offsets
SELECT requested.id AS partition_id, dead.message_offset
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS requested (id, first_offset, last_offset)
CROSS JOIN LATERAL (
  SELECT DISTINCT stored.message_offset FROM queen.dead_letter AS stored
  WHERE stored.partition_id = requested.id
    AND stored.message_offset BETWEEN requested.first_offset AND requested.last_offset
) AS dead
