-- Like segments.sql, for one row. PostgreSQL takes longer to set up unnest than to run it.
INSERT INTO queen.durable_segment (partition_id, base_offset, created_us, count, hashes, payload)
VALUES ($1, $2, $3, $4, $5, $6)
