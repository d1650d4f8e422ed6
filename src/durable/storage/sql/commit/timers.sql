INSERT INTO queen.timer (tenant, queue, key, partition, message_id, transaction_id, producer,
  payload, payload_bytes, zstd, client_encrypted, encrypted, deliver_us, due_us, created_us,
  updated_us, attempts, last_error, ttl_ms)
SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::uuid[], $6::bytea[],
  $7::bytea[], $8::bytea[], $9::integer[], $10::boolean[], $11::boolean[], $12::boolean[],
  $13::bigint[], $14::bigint[], $15::bigint[], $16::bigint[], $17::integer[], $18::text[], $19::bigint[])
ON CONFLICT (tenant, queue, key) DO UPDATE SET partition = excluded.partition,
  message_id = excluded.message_id, transaction_id = excluded.transaction_id,
  producer = excluded.producer, payload = excluded.payload, payload_bytes = excluded.payload_bytes,
  zstd = excluded.zstd, client_encrypted = excluded.client_encrypted,
  encrypted = excluded.encrypted, deliver_us = excluded.deliver_us, due_us = excluded.due_us,
  created_us = excluded.created_us, updated_us = excluded.updated_us,
  attempts = excluded.attempts, last_error = excluded.last_error, ttl_ms = excluded.ttl_ms
