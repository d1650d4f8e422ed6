-- Returns one row with a partition's backlog for target_group, or for all groups if that is NULL.
-- `start` is the result of queen.pending_from for the group's cursor, or for the slowest.
-- has_reservations is the result of queen.has_reservations. If false, it saves an index lookup, which
-- would add up to 40% to the cost of statistics. Pass it as a column: a subquery prevents inlining.
--
-- `pending_from` is the first offset that has yet to be consumed. `unconsumed` counts the messages from
-- there, and `pending` those that have not expired. All three leave out what is reserved for others.
CREATE OR REPLACE FUNCTION queen.backlog(
  target_partition bigint, target_group text, start bigint, next_offset bigint, positions bigint[], holes bigint[],
  has_reservations boolean
)
RETURNS TABLE (pending_from bigint, unconsumed bigint, pending bigint) LANGUAGE sql STABLE AS $$
  SELECT coalesce(reserved.pending_from, start), next_offset - start - coalesce(reserved.skipped, 0),
         greatest(queen.count_live(positions, holes, start, next_offset) - coalesce(reserved.skipped, 0), 0)
  FROM (SELECT) AS one_row
  LEFT JOIN LATERAL (
    SELECT * FROM queen.skip_reserved(target_partition, target_group, start, next_offset)
    WHERE has_reservations AND start < next_offset AND EXISTS (
      SELECT FROM queen.durable_reservation WHERE partition_id = target_partition AND end_offset > start OFFSET 0
    )
    OFFSET 0
  ) AS reserved ON true
$$;
