-- The first KV keys to expire between times $3 and $4. `is_taken` marks up to $2 of them that have
-- expired at time $1. The first unmarked row gives the next expiry time.
SELECT tenant, namespace, key, expires_us AS due_us,
  expires_us <= $1 AND row_number() OVER (ORDER BY expires_us ROWS UNBOUNDED PRECEDING) <= $2 AS is_taken
FROM (
  SELECT * FROM queen.kv WHERE log_group = queen.log_group() AND expires_us >= $3 AND expires_us < $4
  ORDER BY expires_us LIMIT $2::bigint + 1
) AS earliest
ORDER BY expires_us, is_taken DESC
