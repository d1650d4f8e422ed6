-- The next $2 queues of this log group (the tenants that share one leader) after id $1, with the
-- options that a policy has set on them. If $3 is true, the page also lists consumer groups, under
-- the name of their queue. Each log group has its own range of ids, which queues and groups share.
(
  SELECT id, tenant, name, jsonb_strip_nulls(jsonb_build_object(
    'policy_ttl_ms', options->'policy_ttl_ms', 'policy_expires_ms', options->'policy_expires_ms',
    'policy_defaults', options->'policy_defaults'
  ))::text AS policy, false AS is_group, false AS lacks_queue
  FROM queen.durable_queue
  WHERE id > greatest($1, queen.log_group()::bigint << 47) AND id < (queen.log_group() + 1)::bigint << 47
  ORDER BY id LIMIT $2
) UNION ALL (
  SELECT id, tenant, queue, NULL, true,
    NOT EXISTS (SELECT FROM queen.durable_queue WHERE tenant = g.tenant AND name = g.queue OFFSET 0)
  FROM queen.durable_group AS g
  WHERE $3 AND id > greatest($1, queen.log_group()::bigint << 47) AND id < (queen.log_group() + 1)::bigint << 47
  ORDER BY id LIMIT $2
)
ORDER BY id LIMIT $2
