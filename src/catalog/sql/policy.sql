SELECT tenant, name, pattern, class, priority, message_ttl_ms, expires_ms,
  lease_s, retry_limit, retry_delay_ms, max_deliveries, dedup_window_s, retention_s, group_expires_ms
FROM queen.policy WHERE tenant = $1 AND name = $2
