-- Creates or replaces a policy. Writes nothing if the tenant already has $8 other policies.
INSERT INTO queen.policy (tenant, name, pattern, class, priority, message_ttl_ms, expires_ms,
  lease_s, retry_limit, retry_delay_ms, max_deliveries, dedup_window_s, retention_s, group_expires_ms)
SELECT $1::uuid, $2::text, $3::text, $4::text, $5::integer, $6::bigint, $7::bigint,
  $9::integer, $10::integer, $11::integer, $12::integer, $13::integer, $14::integer, $15::bigint
WHERE (SELECT count(*) FROM queen.policy WHERE tenant = $1 AND name <> $2) < $8
ON CONFLICT (tenant, name) DO UPDATE
SET pattern = excluded.pattern, class = excluded.class, priority = excluded.priority,
    message_ttl_ms = excluded.message_ttl_ms, expires_ms = excluded.expires_ms,
    lease_s = excluded.lease_s, retry_limit = excluded.retry_limit,
    retry_delay_ms = excluded.retry_delay_ms, max_deliveries = excluded.max_deliveries,
    dedup_window_s = excluded.dedup_window_s, retention_s = excluded.retention_s,
    group_expires_ms = excluded.group_expires_ms
