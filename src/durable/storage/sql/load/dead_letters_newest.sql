-- The newest dead letter for transaction id $3 in partition $2 of tenant $1. The hash comparison
-- matches the index expression.
SELECT letter.id, letter.partition_id, letter.message_offset, letter.group_name, letter.record, owner.name AS queue, (
  SELECT part.name FROM queen.durable_partition AS part WHERE part.id = letter.partition_id
) AS partition, (
  SELECT has_group FROM queen.dead_letter_group(
    owner.tenant, owner.name, letter.group_name, letter.message_offset, letter.reason, letter.failed_us
  )
) AS has_group
FROM queen.dead_letter AS letter
JOIN LATERAL (
  SELECT * FROM queen.dead_letter_owner WHERE id = letter.queue_id OFFSET 0
) AS owner ON owner.tenant = $1
WHERE letter.partition_id = $2 AND letter.transaction_id = $3
  AND hashtextextended(letter.transaction_id, 0) = hashtextextended($3, 0)
ORDER BY letter.id DESC LIMIT 1
