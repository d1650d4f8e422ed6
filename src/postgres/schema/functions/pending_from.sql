-- Returns the offset at which a partition's backlog starts, for a cursor at `committed`: not before
-- the stored or the unexpired messages, and not after the end. Without a cursor, `committed` is NULL.
CREATE OR REPLACE FUNCTION queen.pending_from(committed bigint, first_offset bigint, expired_before bigint, next_offset bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT least(greatest(committed, first_offset, expired_before, 0), next_offset)
$$;
