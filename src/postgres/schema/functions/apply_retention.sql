-- Deletes old segments that every group has consumed. One call resumes after (at_queue,
-- at_partition), scans up to partitions_max partitions and deletes up to rows_max segments. Returns
-- the next position, whether the scan is complete, and the new first offset of each trimmed
-- partition. A large segment counts as several.
--
-- Unless queue_ids is NULL, only those queues are scanned. For each queue in due_queues, due_us is
-- when a consumed segment of the scanned partitions will be old enough. Nothing else in them can be
-- deleted before the queue changes.
--
-- This can run beside the engine, because no batch depends on the deleted rows: the dedup window is
-- kept, and a group that seeks backwards reads whatever remains.
CREATE OR REPLACE FUNCTION queen.apply_retention(
  INOUT at_queue bigint, INOUT at_partition text, rows_max integer, partitions_max integer,
  queue_ids bigint[] DEFAULT NULL,
  OUT removed integer, OUT is_over boolean, OUT partition_ids bigint[], OUT offsets bigint[],
  OUT due_queues bigint[], OUT due_us bigint[]
)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  now_us bigint := queen.now_us();
  queue_row record;
  partition_row record;
  last_base bigint;
  tail_offset bigint;
  has_reservations boolean;
  has_groups boolean;
  consumed bigint;
  next_queue bigint;
  oldest_row record;
  trimmed record;
  scanned integer := 0;
BEGIN
  removed := 0;
  is_over := false;
  partition_ids := '{}';
  offsets := '{}';
  due_queues := '{}';
  due_us := '{}';
  <<scan>>
  LOOP
    next_queue := CASE WHEN queue_ids IS NULL THEN at_queue
                  ELSE (SELECT min(id) FROM unnest(queue_ids) AS id WHERE id >= at_queue) END;
    SELECT id, tenant, name, greatest(queen.retention_age_us(options),
             1000000 * coalesce((options->>'dedup_window_s')::bigint, 3600)) AS age_us
    INTO queue_row FROM queen.durable_queue
    WHERE log_group = queen.log_group() AND id >= next_queue AND queen.retention_age_us(options) IS NOT NULL
    ORDER BY id LIMIT 1;
    IF NOT FOUND THEN
      is_over := true;
      at_queue := 0;
      at_partition := '';
      EXIT scan;
    END IF;
    IF queue_row.id <> at_queue THEN
      at_queue := queue_row.id;
      at_partition := '';
    END IF;
    CONTINUE WHEN queue_row.id <> ALL (queue_ids);
    scanned := scanned + 1;
    has_reservations := queen.has_reservations(queue_row.id);
    FOR partition_row IN
      SELECT id, name, expired_before FROM queen.durable_partition WHERE queue_id = at_queue AND name > at_partition
      ORDER BY queue_id, name LIMIT greatest(partitions_max - scanned, 1)
    LOOP
      scanned := scanned + 1;
      SELECT base_offset, base_offset + count INTO last_base, tail_offset FROM queen.durable_segment
      WHERE partition_id = partition_row.id ORDER BY base_offset DESC LIMIT 1;
      -- NULL if the queue has no groups.
      SELECT min(coalesce((
        SELECT cursor_row.committed FROM queen.durable_cursor AS cursor_row
        WHERE cursor_row.group_id = group_row.id AND cursor_row.partition_id = partition_row.id
      ), 0)) INTO consumed
      FROM queen.durable_group AS group_row
      WHERE group_row.tenant = queue_row.tenant AND group_row.queue = queue_row.name;
      has_groups := consumed IS NOT NULL;
      IF NOT has_groups THEN
        consumed := coalesce(partition_row.expired_before, 0);
      END IF;
      LOOP
        SELECT base_offset, base_offset + count AS next_offset, created_us + queue_row.age_us AS due_us,
          queen.is_emptied(hashes, payload) AS is_empty, queen.first_offset(base_offset, count, hashes, payload)
        INTO oldest_row FROM queen.durable_segment
        WHERE partition_id = partition_row.id AND base_offset <= last_base ORDER BY base_offset LIMIT 1;
        EXIT WHEN NOT FOUND OR (oldest_row.base_offset = last_base AND oldest_row.is_empty);
        -- A message that is reserved for one group does not wait for the others.
        IF has_reservations AND has_groups AND oldest_row.next_offset > consumed THEN
          SELECT pending_from INTO consumed
          FROM queen.backlog(partition_row.id, NULL, greatest(consumed, oldest_row.first_offset), tail_offset, NULL, NULL, true);
        END IF;
        EXIT WHEN oldest_row.next_offset > consumed;
        IF oldest_row.due_us >= now_us THEN
          IF due_queues[cardinality(due_queues)] IS DISTINCT FROM at_queue THEN
            due_queues := due_queues || at_queue;
          END IF;
          due_us[cardinality(due_queues)] := least(due_us[cardinality(due_queues)], oldest_row.due_us);
          EXIT;
        END IF;
        trimmed := queen.delete_segments(partition_row.id, consumed, now_us - queue_row.age_us, rows_max - removed);
        EXIT WHEN trimmed.cost = 0;
        removed := removed + trimmed.cost;
        partition_ids := partition_ids || partition_row.id;
        offsets := offsets || trimmed.first_offset;
        -- Leave at_partition unchanged, as this partition may have more to delete.
        EXIT scan WHEN removed >= rows_max;
      END LOOP;
      at_partition := partition_row.name;
    END LOOP;
    EXIT scan WHEN scanned >= partitions_max;
    at_queue := at_queue + 1;
    at_partition := '';
  END LOOP;
END $$;
