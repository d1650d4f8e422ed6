-- Returns the offset of a partition's first stored message, given its oldest segment. Retention
-- empties the last segment instead of deleting it. octet_length does not read the value.
CREATE OR REPLACE FUNCTION queen.first_offset(base_offset bigint, count integer, payload bytea) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN octet_length(payload) = 0 THEN base_offset + count ELSE base_offset END
$$;
