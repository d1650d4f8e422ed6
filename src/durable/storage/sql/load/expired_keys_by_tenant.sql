-- Each tenant's first KV keys that expired after time $3 and by time $1. The tenants share $2 rows
-- equally. The comparison with the default tenant selects the index.
WITH waiting AS (
  SELECT totals.tenant, count(*) OVER () AS tenants FROM queen.tenant_usage AS totals
  WHERE kv_rows > 0 AND queen.log_group() = (
    SELECT log_group FROM queen.kv
    WHERE tenant = totals.tenant AND tenant <> '00000000-0000-0000-0000-000000000001'
      AND expires_us > $3 AND expires_us <= $1
    ORDER BY expires_us LIMIT 1
  )
)
SELECT own.* FROM waiting CROSS JOIN LATERAL (
  SELECT tenant, namespace, key, expires_us AS due_us FROM queen.kv
  WHERE tenant = waiting.tenant AND tenant <> '00000000-0000-0000-0000-000000000001'
    AND expires_us > $3 AND expires_us <= $1
  ORDER BY expires_us LIMIT greatest(1, $2::bigint / waiting.tenants)
) AS own
ORDER BY due_us LIMIT $2::bigint
