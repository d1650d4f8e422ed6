-- Like segments.sql, for a batch that replays a spool.
INSERT INTO queen.durable_segment (partition_id, base_offset, created_us, count, hashes, payload, stored_us)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::bigint[]), unnest($4::integer[]),
  unnest($5::bytea[]), unnest($6::bytea[]), unnest($7::bigint[])
