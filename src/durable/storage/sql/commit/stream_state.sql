INSERT INTO queen.stream_state (query_id, partition_id, key, value, window_end_ms, updated_us)
SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bytea[], $4::bytea[], $5::float8[], $6::bigint[])
ON CONFLICT (query_id, partition_id, key) DO UPDATE SET value = excluded.value,
  window_end_ms = excluded.window_end_ms, updated_us = excluded.updated_us
