-- Returns the offset of a partition's first stored message, given its oldest segment.
CREATE OR REPLACE FUNCTION queen.first_offset(base_offset bigint, count integer, hashes bytea, payload bytea)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN queen.is_emptied(hashes, payload) THEN base_offset + count ELSE base_offset END
$$;
