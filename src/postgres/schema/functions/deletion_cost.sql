-- Returns the number of rows that the deletion of a segment counts as. Deleting a payload can write as
-- much WAL as storing it did, and a nearly full disk has little room for that.
CREATE OR REPLACE FUNCTION queen.deletion_cost(payload bytea) RETURNS integer
LANGUAGE sql IMMUTABLE AS $$
  SELECT 1 + octet_length(payload) / 16384
$$;
