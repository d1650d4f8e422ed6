INSERT INTO queen.durable_partition (id, queue_id, name, created_us, expired_before, expired, positions, holes)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::text[]), unnest($4::bigint[]),
  unnest($5::bigint[]), unnest($6::bytea[]), unnest($7::text[])::bigint[], unnest($8::text[])::bigint[]
ON CONFLICT (id) DO UPDATE SET expired_before = excluded.expired_before, expired = excluded.expired,
  positions = excluded.positions, holes = excluded.holes
