-- Up to $4 of a queue's timers with prefix $5 after key $3, without payloads.
SELECT tenant, queue, key, partition, message_id, transaction_id, producer, ''::bytea AS payload,
  payload_bytes, zstd, client_encrypted, encrypted, deliver_us, due_us, created_us, updated_us,
  attempts, last_error, ttl_ms
FROM queen.timer WHERE tenant = $1 AND queue = $2 AND key > $3
  -- Keys have at most 512 bytes, so this bound is above every key with the prefix.
  AND key >= $5 AND key < $5 || repeat(chr(1114111), 129)
ORDER BY key LIMIT $4
