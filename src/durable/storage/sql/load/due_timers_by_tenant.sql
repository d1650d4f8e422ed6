-- Each tenant's earliest timers that are due at time $1, after the one with due time $6 and message
-- id $7, except those that due_timers.sql skips. The tenants share $2 rows and $3 decompressed bytes
-- equally. The comparison with the default tenant selects the index.
WITH waiting AS (
  SELECT totals.tenant, count(*) OVER () AS tenants FROM queen.tenant_usage AS totals
  WHERE timer_rows > 0 AND queen.log_group() = (
    SELECT log_group FROM queen.timer
    WHERE tenant = totals.tenant AND tenant <> '00000000-0000-0000-0000-000000000001'
      AND (due_us, message_id) > ($6::bigint, $7::uuid) AND due_us <= $1
    ORDER BY due_us, message_id LIMIT 1
  )
), candidate AS (
  SELECT own.*,
    sum(payload_bytes) OVER (PARTITION BY own.tenant ORDER BY due_us, message_id) AS tenant_bytes
  FROM waiting CROSS JOIN LATERAL (
    SELECT tenant, queue, key, partition, message_id, transaction_id, producer, payload, payload_bytes, zstd,
      encrypted, client_encrypted, ttl_ms, created_us, updated_us, deliver_us, due_us, attempts, last_error
    FROM queen.timer
    WHERE tenant = waiting.tenant AND tenant <> '00000000-0000-0000-0000-000000000001'
      AND (due_us, message_id) > ($6::bigint, $7::uuid) AND due_us <= $1
      AND (tenant, queue) NOT IN (SELECT unnest($4::uuid[]), unnest($5::text[]))
      AND (tenant, queue, partition) NOT IN (SELECT * FROM unnest($8::uuid[], $9::text[], $10::text[]))
    ORDER BY due_us, message_id LIMIT greatest(1, $2::bigint / waiting.tenants)
  ) AS own
)
SELECT * FROM (
  SELECT *, sum(payload_bytes) OVER (ORDER BY tenant_bytes, due_us, message_id) AS page_bytes
  FROM candidate
) AS page
WHERE page_bytes - payload_bytes < $3 ORDER BY tenant_bytes, due_us, message_id LIMIT $2::bigint
