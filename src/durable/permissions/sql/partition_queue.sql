-- The queue of partition $2, if it belongs to tenant $1. Dead letters can outlive their partition.
SELECT name AS queue FROM queen.dead_letter_owner
WHERE tenant = $1 AND id = coalesce(
  (SELECT queue_id FROM queen.durable_partition WHERE id = $2),
  (
    SELECT queue_id FROM queen.dead_letter WHERE partition_id = $2
    ORDER BY hashtextextended(transaction_id, 0) LIMIT 1
  )
)
