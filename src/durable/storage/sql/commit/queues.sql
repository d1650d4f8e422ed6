INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us,
  expired_dlq, expired_forwarded, expired_dropped)
SELECT unnest($1::bigint[]), unnest($2::uuid[]), unnest($3::text[]), unnest($4::text[]),
  unnest($5::text[]), unnest($6::text[])::jsonb, unnest($7::bigint[]),
  unnest($8::bigint[]), unnest($9::bigint[]), unnest($10::bigint[])
ON CONFLICT (id) DO UPDATE SET
  namespace = excluded.namespace,
  task = excluded.task,
  options = excluded.options,
  expired_dlq = excluded.expired_dlq,
  expired_forwarded = excluded.expired_forwarded,
  expired_dropped = excluded.expired_dropped
