-- The state of query $1 in partition $2, filtered by keys $3, prefix $4 and window end $5. The
-- result ends with the first row that takes it over $6 bytes.
SELECT key, value, updated_us, total_bytes > $6 AS is_over_limit FROM (
  SELECT *, sum(bytes) OVER (ORDER BY key ROWS UNBOUNDED PRECEDING) AS total_bytes FROM (
    SELECT *, octet_length(key) + octet_length(value) + 64 AS bytes FROM (
      -- Named keys are looked up one by one. With ANY, the planner scans all keys of the partition.
      SELECT stored.* FROM (SELECT DISTINCT unnest($3::bytea[]) AS key) AS wanted
      CROSS JOIN LATERAL (
        SELECT * FROM queen.stream_state WHERE query_id = $1 AND partition_id = $2 AND key = wanted.key OFFSET 0
      ) AS stored
      WHERE cardinality($3) > 0
      UNION ALL
      SELECT * FROM queen.stream_state WHERE query_id = $1 AND partition_id = $2 AND cardinality($3) = 0
    ) AS candidate
    -- The byte FF does not occur in UTF-8.
    WHERE key >= $4 AND key < $4 || '\xff'::bytea
      AND ($5::float8 IS NULL OR window_end_ms <= $5)
    ORDER BY key LIMIT $6::bigint / 64 + 1
  ) AS matching
) AS counted
WHERE total_bytes - bytes <= $6 ORDER BY key
