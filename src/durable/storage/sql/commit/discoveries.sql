INSERT INTO queen.durable_discovery (tenant, group_name, namespace, task, since_us)
SELECT unnest($1::uuid[]), unnest($2::text[]), unnest($3::text[]), unnest($4::text[]),
  unnest($5::bigint[])
ON CONFLICT DO NOTHING
