-- Returns whether a partition can be removed: only its last segment remains, every group has
-- consumed it, there has been no activity since since_us, and no dead letter, trace or
-- stream state refers to it.
-- Without groups, all its messages must have expired.
CREATE OR REPLACE FUNCTION queen.is_partition_idle(
  target_partition bigint, queue_tenant uuid, queue_name text, expired_before bigint, since_us bigint
) RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  newest record;
  consumers record;
BEGIN
  SELECT base_offset, base_offset + count AS next_offset, created_us, queen.is_emptied(hashes, payload) AS is_empty
  INTO newest FROM queen.durable_segment
  WHERE partition_id = target_partition ORDER BY base_offset DESC LIMIT 1;
  IF NOT FOUND OR newest.created_us >= since_us THEN
    RETURN false;
  END IF;
  IF EXISTS (
    SELECT FROM queen.durable_segment
    WHERE partition_id = target_partition AND base_offset < newest.base_offset
  ) OR EXISTS (
    SELECT FROM queen.dead_letter WHERE partition_id = target_partition
  ) OR EXISTS (
    SELECT FROM queen.trace WHERE partition_id = target_partition
  ) OR EXISTS (
    SELECT FROM queen.stream_state WHERE partition_id = target_partition AND query_id <> 0
  ) THEN
    RETURN false;
  END IF;
  SELECT count(*) AS number, bool_and(coalesce((
    SELECT (newest.is_empty OR cursor_row.committed >= newest.next_offset) AND cursor_row.settled_us < since_us
    FROM queen.durable_cursor AS cursor_row
    WHERE cursor_row.group_id = group_row.id AND cursor_row.partition_id = target_partition
  ), newest.is_empty)) AS are_done
  INTO consumers FROM queen.durable_group AS group_row
  WHERE group_row.tenant = queue_tenant AND group_row.queue = queue_name;
  RETURN CASE consumers.number
    WHEN 0 THEN newest.is_empty OR coalesce(newest.next_offset <= expired_before, false) ELSE consumers.are_done
  END;
END $$;
