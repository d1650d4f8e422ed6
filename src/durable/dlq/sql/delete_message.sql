-- Deletes the dead letters of all groups for transaction id $3 in partition $2 of tenant $1, or only
-- dead letter $4. The hash comparison matches the index expression.
DELETE FROM queen.dead_letter AS letter
WHERE letter.partition_id = $2 AND letter.transaction_id = $3
  AND hashtextextended(letter.transaction_id, 0) = hashtextextended($3, 0)
  AND (SELECT tenant FROM queen.dead_letter_owner WHERE id = letter.queue_id) = $1
  AND ($4::bigint IS NULL OR letter.id = $4::bigint)
RETURNING letter.id
