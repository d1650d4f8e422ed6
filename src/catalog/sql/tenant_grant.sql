SELECT tenant, enabled, max_bytes, max_queues, max_messages_per_second, default_options::text
FROM queen.ephemeral_grant WHERE tenant = $1
