-- Returns the offset of the message that a group must settle next in a partition. That is the first
-- one of its unsettled delivery, even if it has expired since; see queue/deferred.rs. A conflating group
-- was given only the last. Without such a delivery, it is pending_from, the result of queen.backlog.
CREATE OR REPLACE FUNCTION queen.blocking_offset(committed bigint, batch_end bigint, conflation boolean, pending_from bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT CASE WHEN (batch_end > committed) IS NOT TRUE THEN pending_from WHEN conflation THEN batch_end - 1 ELSE committed END
$$;
