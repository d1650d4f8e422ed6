-- Examines the reserved messages of a partition from `start` to next_offset. Returns how many of them
-- are not pending for target_group, and the first offset that is not one of those.
--
-- If target_group is NULL, a message is pending as long as its own group exists and has not consumed it.
--
-- This takes a few index lookups, or a few for each recipient if target_group is NULL, however many
-- ranges there are.
CREATE OR REPLACE FUNCTION queen.skip_reserved(
  target_partition bigint, target_group text, start bigint, next_offset bigint,
  OUT pending_from bigint, OUT skipped bigint
)
LANGUAGE plpgsql STABLE AS $$
DECLARE
  oldest record;
  owner record;
  own record;
  recipient text := '';
  consumed bigint;
BEGIN
  pending_from := start;
  skipped := 0;
  SELECT start_offset, end_offset - partition_total AS unreserved INTO oldest FROM queen.durable_reservation
  WHERE partition_id = target_partition AND end_offset > start ORDER BY end_offset LIMIT 1;
  IF NOT FOUND OR greatest(oldest.start_offset, start) >= next_offset THEN
    RETURN;
  END IF;

  -- First skip every reserved message.
  skipped := coalesce((
    SELECT partition_total - end_offset + greatest(start_offset, next_offset) FROM queen.durable_reservation
    WHERE partition_id = target_partition AND end_offset > next_offset ORDER BY end_offset LIMIT 1
  ), (
    SELECT partition_total FROM queen.durable_reservation
    WHERE partition_id = target_partition ORDER BY end_offset DESC LIMIT 1
  )) - (greatest(oldest.start_offset, start) - oldest.unreserved);
  IF oldest.start_offset <= start THEN
    -- Adjacent ranges follow the same number of unreserved messages.
    SELECT least(end_offset, next_offset) INTO pending_from FROM queen.durable_reservation
    WHERE partition_id = target_partition AND partition_total > 0 AND end_offset - partition_total <= oldest.unreserved
    ORDER BY end_offset - partition_total DESC, end_offset DESC LIMIT 1;
  END IF;

  -- Then take back those that are pending.
  IF target_group IS NOT NULL THEN
    own := queen.count_reserved(target_partition, target_group, start, next_offset);
    pending_from := least(pending_from, own.first_offset);
    skipped := skipped - own.count;
    RETURN;
  END IF;
  SELECT tenant, name INTO owner FROM queen.durable_queue
  WHERE id = (SELECT queue_id FROM queen.durable_partition WHERE id = target_partition);
  LOOP
    SELECT group_name INTO recipient FROM queen.durable_reservation
    WHERE partition_id = target_partition AND group_total > 0 AND group_name > recipient ORDER BY group_name LIMIT 1;
    EXIT WHEN NOT FOUND;
    SELECT (SELECT committed FROM queen.durable_cursor WHERE group_id = stored.id AND partition_id = target_partition)
    INTO consumed FROM queen.durable_group AS stored
    WHERE stored.tenant = owner.tenant AND stored.queue = owner.name AND stored.name = recipient;
    CONTINUE WHEN NOT FOUND OR consumed >= next_offset;
    own := queen.count_reserved(target_partition, recipient, greatest(consumed, start), next_offset);
    pending_from := least(pending_from, own.first_offset);
    skipped := skipped - own.count;
  END LOOP;
END $$;
