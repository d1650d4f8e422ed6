SELECT tenant, name, pattern, class, priority, message_ttl_ms, expires_ms
FROM queen.policy ORDER BY tenant, name
