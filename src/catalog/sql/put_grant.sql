INSERT INTO queen.ephemeral_grant
  (tenant, enabled, max_bytes, max_queues, max_messages_per_second, default_options)
VALUES ($1, $2, $3, $4, $5, $6::text::jsonb)
ON CONFLICT (tenant) DO UPDATE
SET enabled = excluded.enabled, max_bytes = excluded.max_bytes, max_queues = excluded.max_queues,
    max_messages_per_second = excluded.max_messages_per_second,
    default_options = excluded.default_options
RETURNING tenant, enabled, max_bytes, max_queues, max_messages_per_second, default_options::text
