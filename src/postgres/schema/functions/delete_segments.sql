-- Deletes the oldest segments of a partition that end by end_offset and were created before before_us,
-- until their cost reaches cost_max. Returns that cost and, unless it is 0, the new first offset.
--
-- The last segment records where the partition ends, so it is only emptied; see queen.first_offset.
CREATE OR REPLACE FUNCTION queen.delete_segments(
  target_partition bigint, end_offset bigint, before_us bigint, cost_max integer,
  OUT cost integer, OUT first_offset bigint
)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  last_base bigint;
  boundary record;
BEGIN
  cost := 0;
  -- Saves reading cost_max rows of a partition that has nothing to delete.
  IF (
    SELECT created_us FROM queen.durable_segment WHERE partition_id = target_partition ORDER BY base_offset LIMIT 1
  ) >= before_us THEN
    RETURN;
  END IF;
  SELECT base_offset INTO last_base FROM queen.durable_segment
  WHERE partition_id = target_partition ORDER BY base_offset DESC LIMIT 1;
  SELECT oldest.base_offset, oldest.next_offset, oldest.total_cost INTO boundary
  FROM (
    SELECT base_offset, base_offset + count AS next_offset, created_us, queen.deletion_cost(payload) AS own_cost,
      sum(queen.deletion_cost(payload)) OVER (ORDER BY base_offset ROWS UNBOUNDED PRECEDING) AS total_cost
    FROM queen.durable_segment
    WHERE partition_id = target_partition AND base_offset <= least(last_base, end_offset - 1)
      AND NOT (base_offset = last_base AND queen.is_emptied(hashes, payload))
    ORDER BY base_offset LIMIT cost_max
  ) AS oldest
  WHERE oldest.created_us < before_us AND oldest.next_offset <= end_offset
    AND oldest.total_cost - oldest.own_cost < cost_max
  ORDER BY oldest.base_offset DESC LIMIT 1;
  IF NOT FOUND THEN
    RETURN;
  END IF;
  cost := boundary.total_cost;
  first_offset := boundary.next_offset;
  DELETE FROM queen.durable_segment
  WHERE partition_id = target_partition AND base_offset <= least(boundary.base_offset, last_base - 1);
  DELETE FROM queen.durable_reservation AS reserved
  WHERE reserved.partition_id = target_partition AND reserved.end_offset <= boundary.next_offset;
  IF boundary.base_offset = last_base THEN
    UPDATE queen.durable_segment SET hashes = '', payload = ''
    WHERE partition_id = target_partition AND base_offset = last_base;
  END IF;
END $$;
