-- Examines the reserved messages of a partition from `start` to next_offset. Returns how many of them
-- are not pending for target_group, and the first offset that is not one of those.
--
-- If target_group is NULL, a message is pending as long as its own group exists and has not consumed it.
CREATE OR REPLACE FUNCTION queen.skip_reserved(
  target_partition bigint, target_group text, start bigint, next_offset bigint,
  OUT pending_from bigint, OUT skipped bigint
)
LANGUAGE plpgsql STABLE AS $$
DECLARE
  reserved record;
  owner record;
  skipped_end bigint;
BEGIN
  pending_from := start;
  skipped := 0;
  SELECT tenant, name INTO owner FROM queen.durable_queue
  WHERE id = (SELECT queue_id FROM queen.durable_partition WHERE id = target_partition);
  FOR reserved IN
    SELECT greatest(start_offset, start) AS start_offset, least(end_offset, next_offset) AS end_offset, group_name
    FROM queen.durable_reservation WHERE partition_id = target_partition AND end_offset > start
    ORDER BY durable_reservation.end_offset
  LOOP
    CONTINUE WHEN reserved.group_name = target_group;
    skipped_end := reserved.end_offset;
    IF target_group IS NULL THEN
      skipped_end := least(skipped_end, (
        SELECT coalesce((
          SELECT committed FROM queen.durable_cursor WHERE group_id = recipient.id AND partition_id = target_partition
        ), 0)
        FROM queen.durable_group AS recipient
        WHERE recipient.tenant = owner.tenant AND recipient.queue = owner.name AND recipient.name = reserved.group_name
      ));
    END IF;
    CONTINUE WHEN skipped_end <= reserved.start_offset;
    skipped := skipped + skipped_end - reserved.start_offset;
    IF reserved.start_offset = pending_from THEN
      pending_from := skipped_end;
    END IF;
  END LOOP;
END $$;
