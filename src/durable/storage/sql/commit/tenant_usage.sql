INSERT INTO queen.tenant_usage (tenant, kv_rows, kv_bytes, timer_rows, timer_bytes)
SELECT unnest($1::uuid[]), unnest($2::bigint[]), unnest($3::bigint[]), unnest($4::bigint[]),
  unnest($5::bigint[])
ON CONFLICT (tenant) DO UPDATE SET kv_rows = excluded.kv_rows, kv_bytes = excluded.kv_bytes,
  timer_rows = excluded.timer_rows, timer_bytes = excluded.timer_bytes
