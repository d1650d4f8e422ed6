INSERT INTO queen.durable_group (id, tenant, queue, name, mode, from_us, created_us, conflation)
SELECT unnest($1::bigint[]), unnest($2::uuid[]), unnest($3::text[]), unnest($4::text[]),
  unnest($5::text[]), unnest($6::bigint[]), unnest($7::bigint[]), unnest($8::boolean[])
