-- Finds the newest dead letter of a message. The hash comparison selects the index.
-- $1 partition id, $2 transaction id, $3 whether to return the record
SELECT dead.message_offset, dead.group_name, dead.error, dead.retries,
       CASE WHEN $3::boolean THEN dead.record ELSE '' END AS record
FROM queen.dead_letter AS dead
WHERE dead.partition_id = $1::bigint
  AND hashtextextended(dead.transaction_id, 0) = hashtextextended($2::text, 0)
  AND dead.transaction_id = $2::text
ORDER BY dead.id DESC LIMIT 1
