-- Counts the messages of a partition from `start` to next_offset that are reserved for `recipient`, and
-- returns the offset of the first, or NULL. The count is the difference of two running totals.
--
-- Comparing rows, instead of group_name alone, keeps the planner from using the primary key.
CREATE OR REPLACE FUNCTION queen.count_reserved(
  target_partition bigint, recipient text, start bigint, next_offset bigint,
  OUT first_offset bigint, OUT count bigint
)
LANGUAGE plpgsql STABLE AS $$
DECLARE
  total_before bigint;
BEGIN
  SELECT greatest(start_offset, start), group_total - end_offset + greatest(start_offset, start)
  INTO first_offset, total_before FROM queen.durable_reservation
  WHERE partition_id = target_partition AND group_total > 0
    AND (group_name, end_offset) > (recipient, start) AND group_name <= recipient
  ORDER BY group_name, end_offset LIMIT 1;
  IF NOT FOUND OR first_offset >= next_offset THEN
    first_offset := NULL;
    count := 0;
    RETURN;
  END IF;
  count := coalesce((
    SELECT group_total - end_offset + greatest(start_offset, next_offset) FROM queen.durable_reservation
    WHERE partition_id = target_partition AND group_total > 0
      AND (group_name, end_offset) > (recipient, next_offset) AND group_name <= recipient
    ORDER BY group_name, end_offset LIMIT 1
  ), (
    SELECT group_total FROM queen.durable_reservation
    WHERE partition_id = target_partition AND group_total > 0 AND group_name <= recipient
    ORDER BY group_name DESC, end_offset DESC LIMIT 1
  )) - total_before;
END $$;
