-- Returns the age at which fully consumed messages are deleted, or NULL for never.
CREATE OR REPLACE FUNCTION queen.retention_age_us(options jsonb) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT 1000000 * least(
    CASE WHEN (options->>'retention_enabled')::boolean THEN nullif((options->>'retention_s')::bigint, 0) END,
    CASE WHEN (options->>'retention_enabled')::boolean THEN
      nullif((options->>'completed_retention_s')::bigint, 0)
    END,
    nullif((options->>'max_wait_s')::bigint, 0)
  )
$$;
