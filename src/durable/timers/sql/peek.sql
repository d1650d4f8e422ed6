SELECT tenant, queue, key, partition, message_id, transaction_id, producer, payload, payload_bytes, zstd,
  encrypted, client_encrypted, ttl_ms, created_us, updated_us, deliver_us, due_us, attempts, last_error
FROM queen.timer WHERE tenant = $1 AND queue = $2 AND key = $3
