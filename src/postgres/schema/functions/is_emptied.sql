-- Returns whether retention has emptied a segment, as it does with the last of a partition. With only
-- one empty column, a segment is damaged. octet_length does not read the value.
CREATE OR REPLACE FUNCTION queen.is_emptied(hashes bytea, payload bytea) RETURNS boolean
LANGUAGE sql IMMUTABLE AS $$
  SELECT octet_length(payload) = 0 AND octet_length(hashes) = 0
$$;
