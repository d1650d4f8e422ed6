-- Up to $2 grants after tenant $1, or from the start if it is null. An OR could not use the index.
SELECT tenant, enabled, max_bytes, max_queues, max_messages_per_second, default_options::text
FROM queen.ephemeral_grant
WHERE tenant >= coalesce($1::uuid, '00000000-0000-0000-0000-000000000000')
  AND tenant IS DISTINCT FROM $1
ORDER BY tenant LIMIT $2
