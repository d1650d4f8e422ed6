-- Counts the messages of a partition from a cursor to the end, without those that have expired.
-- It includes all reserved ones; see queen.backlog. The first two arguments are columns of queen.durable_partition.
CREATE OR REPLACE FUNCTION queen.count_live(positions bigint[], holes bigint[], start bigint, next_offset bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT greatest(next_offset - start - coalesce(holes[width_bucket(start, positions)], 0), 0)
$$;
