-- The earliest timers between times $6 and $7, except those of the queues in $4 (tenants) and $5
-- (names), and of the partitions in $8 to $10. `is_taken` marks those due at time $1, up to $2 rows
-- and $3 decompressed bytes. One unmarked row follows, which gives the next due time.
SELECT * FROM (
  SELECT *, lag(is_taken, 1, true) OVER (ORDER BY due_us, message_id) AS follows_taken FROM (
    SELECT *, due_us <= $1 AND row_number() OVER earlier <= $2
      AND sum(payload_bytes) OVER earlier - payload_bytes < $3 AS is_taken
    FROM (
      SELECT tenant, queue, key, partition, message_id, transaction_id, producer, payload, payload_bytes, zstd,
        encrypted, client_encrypted, ttl_ms, created_us, updated_us, deliver_us, due_us, attempts, last_error
      FROM queen.timer
      WHERE log_group = queen.log_group() AND due_us >= $6 AND due_us < $7
        AND (tenant, queue) NOT IN (SELECT unnest($4::uuid[]), unnest($5::text[]))
        AND (tenant, queue, partition) NOT IN (SELECT * FROM unnest($8::uuid[], $9::text[], $10::text[]))
      ORDER BY due_us, message_id LIMIT $2::bigint + 1
    ) AS earliest
    WINDOW earlier AS (ORDER BY due_us, message_id ROWS UNBOUNDED PRECEDING)
  ) AS marked
) AS page
WHERE follows_taken ORDER BY due_us, message_id
