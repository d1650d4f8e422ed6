-- Creates or replaces a policy. Writes nothing if the tenant already has $8 other policies.
INSERT INTO queen.policy (tenant, name, pattern, class, priority, message_ttl_ms, expires_ms)
SELECT $1::uuid, $2::text, $3::text, $4::text, $5::integer, $6::bigint, $7::bigint
WHERE (SELECT count(*) FROM queen.policy WHERE tenant = $1 AND name <> $2) < $8
ON CONFLICT (tenant, name) DO UPDATE
SET pattern = excluded.pattern, class = excluded.class, priority = excluded.priority,
    message_ttl_ms = excluded.message_ttl_ms, expires_ms = excluded.expires_ms
