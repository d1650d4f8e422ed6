-- The earliest expiry checks of kind $1, from time $4 on. `is_taken` marks up to $3 of them that
-- are due at time $2. The first unmarked row gives the next due time.
SELECT *, due_us <= $2 AND row_number() OVER (ORDER BY due_us ROWS UNBOUNDED PRECEDING) <= $3 AS is_taken
FROM (
  SELECT due_us, queue_id, tenant, subject, name FROM queen.expiry_check
  WHERE log_group = queen.log_group() AND kind = $1 AND due_us >= $4
  ORDER BY due_us LIMIT $3::bigint + 1
) AS earliest
ORDER BY due_us, is_taken DESC
