-- Up to $3 checks of queue $1 that are due at $2, followed by its first later check.
(
  SELECT *, true AS is_taken FROM queen.expiry_check
  WHERE queue_id = $1 AND queue_id <> 0 AND due_us <= $2 ORDER BY due_us LIMIT $3
) UNION ALL (
  SELECT *, false FROM queen.expiry_check
  WHERE queue_id = $1 AND queue_id <> 0 AND due_us > $2 ORDER BY due_us LIMIT 1
)
ORDER BY due_us
