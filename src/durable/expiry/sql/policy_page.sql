-- The next $2 queues of this log group after id $1, with the limits that a policy has set on them.
-- Each log group has its own range of ids.
SELECT id, tenant, name, options->>'policy_ttl_ms' AS ttl_ms, options->>'policy_expires_ms' AS expires_ms
FROM queen.durable_queue
WHERE id > greatest($1, queen.log_group()::bigint << 47) AND id < (queen.log_group() + 1)::bigint << 47
ORDER BY id LIMIT $2
