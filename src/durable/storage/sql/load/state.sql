-- KV rows (kind 0), timers without their payload (1) and tenant totals (2), by key.
SELECT id.n, kv.*, timer.*, totals.*
FROM unnest($1::integer[], $2::uuid[], $3::text[], $4::text[]) WITH ORDINALITY AS id (kind, t, s, k, n)
LEFT JOIN LATERAL (
  SELECT value, version, expires_us, updated_us FROM queen.kv
  WHERE id.kind = 0 AND tenant = id.t AND namespace = id.s AND key = id.k OFFSET 0
) AS kv ON true
LEFT JOIN LATERAL (
  SELECT message_id, transaction_id, created_us, payload_bytes FROM queen.timer
  WHERE id.kind = 1 AND tenant = id.t AND queue = id.s AND key = id.k OFFSET 0
) AS timer ON true
LEFT JOIN LATERAL (
  SELECT tenant, kv_rows, kv_bytes, timer_rows, timer_bytes FROM queen.tenant_usage
  WHERE id.kind = 2 AND tenant = id.t OFFSET 0
) AS totals ON true
WHERE kv.version IS NOT NULL OR timer.message_id IS NOT NULL OR totals.tenant IS NOT NULL
