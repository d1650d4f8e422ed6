-- For each message that has a dead letter in $1, the ids of all its dead letters that match the
-- filter $2 to $4 (group, from, to). Timers and spool entries have no offset, and only one dead
-- letter each. Many messages may share a transaction id, so each id is looked up only once. The hash
-- comparison matches the index expression.
SELECT letter.partition_id, letter.message_offset, array_agg(letter.id) AS ids
FROM (
  SELECT stored.partition_id, stored.hash, array_agg(stored.message_offset) AS offsets,
         max(stored.message_offset) AS last_offset
  FROM unnest($1::bigint[]) AS page (id)
  CROSS JOIN LATERAL (
    SELECT partition_id, message_offset, hashtextextended(transaction_id, 0) AS hash
    FROM queen.dead_letter WHERE id = page.id OFFSET 0
  ) AS stored
  WHERE stored.message_offset >= 0
  GROUP BY stored.partition_id, stored.hash
) AS address
CROSS JOIN LATERAL (
  SELECT id, partition_id, message_offset FROM queen.dead_letter
  WHERE partition_id = address.partition_id AND hashtextextended(transaction_id, 0) = address.hash
    AND message_offset <= address.last_offset AND message_offset = ANY (address.offsets)
    AND ($2::text IS NULL OR group_name = $2)
    AND ($3::bigint IS NULL OR failed_us >= $3)
    AND ($4::bigint IS NULL OR failed_us <= $4)
  OFFSET 0
) AS letter
GROUP BY letter.partition_id, letter.message_offset
