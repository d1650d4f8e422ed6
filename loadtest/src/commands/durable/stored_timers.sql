-- A format string: stores timers and keys that are due in 30 days, while no broker runs.
CREATE TEMPORARY VIEW stored AS
SELECT '{tenant}'::uuid AS tenant, lpad(n::text, 10, '0') AS key, now_us, now_us + 30 * 86400000000 + n AS due_us
FROM generate_series(1, {count}) AS n, queen.now_us() AS now_us;

INSERT INTO queen.kv (tenant, namespace, key, value, version, expires_us, updated_us)
SELECT tenant, 'stored', key, 'true', 1, due_us, now_us FROM stored;

INSERT INTO queen.timer (tenant, queue, key, partition, message_id, transaction_id, payload, payload_bytes,
  zstd, client_encrypted, encrypted, deliver_us, due_us, created_us, updated_us, attempts)
SELECT tenant, 'stored', key, 'Default', md5(key)::uuid, key::bytea, 'true', 4,
  false, false, false, due_us, due_us, now_us, now_us, 0
FROM stored;

INSERT INTO queen.tenant_usage (tenant, kv_rows, kv_bytes, timer_rows, timer_bytes)
VALUES ('{tenant}', {count}, 4::bigint * {count}, {count}, 4::bigint * {count});
