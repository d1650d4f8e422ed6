INSERT INTO queen.kv (tenant, namespace, key, value, version, expires_us, updated_us)
SELECT unnest($1::uuid[]), unnest($2::text[]), unnest($3::text[]), unnest($4::text[]),
  unnest($5::bigint[]), unnest($6::bigint[]), unnest($7::bigint[])
ON CONFLICT (tenant, namespace, key) DO UPDATE SET value = excluded.value,
  version = excluded.version, expires_us = excluded.expires_us, updated_us = excluded.updated_us
