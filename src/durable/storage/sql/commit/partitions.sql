INSERT INTO queen.durable_partition (id, queue_id, name, created_us)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::text[]), unnest($4::bigint[])
