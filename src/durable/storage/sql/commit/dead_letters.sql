INSERT INTO queen.dead_letter (queue_id, partition_id, group_name, message_offset, error, retries,
  failed_us, transaction_id, record, attempts, reason, expired_us, ttl_source)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::text[]), unnest($4::bigint[]),
  unnest($5::text[]), unnest($6::integer[]), unnest($7::bigint[]), unnest($8::text[]),
  unnest($9::bytea[]),
  unnest($10::integer[]), unnest($11::text[]), unnest($12::bigint[]), unnest($13::text[])
