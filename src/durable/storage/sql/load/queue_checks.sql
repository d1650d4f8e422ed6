-- Up to $3 expiry checks of queue $1 that are due at time $2 (marked `is_taken`), followed by its
-- first later check, which gives the next due time.
(
  SELECT due_us, queue_id, tenant, subject, name, true AS is_taken FROM queen.expiry_check
  WHERE queue_id = $1 AND queue_id <> 0 AND due_us <= $2 ORDER BY due_us LIMIT $3
) UNION ALL (
  SELECT due_us, queue_id, tenant, subject, name, false FROM queen.expiry_check
  WHERE queue_id = $1 AND queue_id <> 0 AND due_us > $2 ORDER BY due_us LIMIT 1
)
ORDER BY due_us
