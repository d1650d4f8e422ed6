INSERT INTO queen.durable_reservation (queue_id, partition_id, start_offset, end_offset, group_name)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::bigint[]), unnest($4::bigint[]), unnest($5::text[])
