-- Deletes the purged segments that have left the dedup window, in the queues of queen.durable_purge. One
-- call resumes at queue at_queue, scans up to partitions_max partitions and deletes up to rows_max
-- segments, counted as in queen.apply_retention. Returns the new first offset of each trimmed partition.
--
-- A queue is scanned after its purge. If that scan keeps segments, it is repeated once the newest of them
-- is old enough. This can run beside the engine, for which purged messages have expired.
CREATE OR REPLACE FUNCTION queen.delete_purged(
  INOUT at_queue bigint, rows_max integer, partitions_max integer,
  OUT is_over boolean, OUT partition_ids bigint[], OUT offsets bigint[]
)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  now_us bigint := queen.now_us();
  window_start_us bigint;
  purge_row record;
  partition_row record;
  trimmed record;
  removed integer := 0;
  scanned integer := 0;
BEGIN
  is_over := false;
  partition_ids := '{}';
  offsets := '{}';
  WHILE removed < rows_max AND scanned < partitions_max LOOP
    SELECT queue_id, after_partition, kept_us INTO purge_row FROM queen.durable_purge
    WHERE log_group = queen.log_group() AND queue_id >= at_queue ORDER BY log_group, queue_id LIMIT 1;
    IF NOT FOUND THEN
      is_over := true;
      at_queue := 0;
      RETURN;
    END IF;
    scanned := scanned + 1;
    at_queue := purge_row.queue_id + 1;
    -- NULL if the queue has been deleted.
    SELECT now_us - 1000000 * coalesce((options->>'dedup_window_s')::bigint, 3600) INTO window_start_us
    FROM queen.durable_queue WHERE id = purge_row.queue_id;
    CONTINUE WHEN purge_row.after_partition IS NULL AND purge_row.kept_us >= window_start_us;
    -- The lock keeps this scan's progress from overwriting the restart of another purge.
    SELECT queue_id, coalesce(after_partition, '') AS after_partition,
           CASE WHEN after_partition IS NOT NULL THEN kept_us END AS kept_us
    INTO purge_row FROM queen.durable_purge
    WHERE log_group = queen.log_group() AND queue_id = purge_row.queue_id FOR UPDATE SKIP LOCKED;
    CONTINUE WHEN NOT FOUND;

    FOR partition_row IN
      SELECT id, name, purged_before FROM queen.durable_partition
      WHERE window_start_us IS NOT NULL AND queue_id = purge_row.queue_id AND name > purge_row.after_partition
      ORDER BY queue_id, name LIMIT greatest(partitions_max - scanned, 1)
    LOOP
      scanned := scanned + 1;
      IF partition_row.purged_before > 0 THEN
        trimmed := queen.delete_segments(partition_row.id, partition_row.purged_before, window_start_us, rows_max - removed);
        IF trimmed.cost > 0 THEN
          removed := removed + trimmed.cost;
          partition_ids := partition_ids || partition_row.id;
          offsets := offsets || trimmed.first_offset;
          -- The next call repeats this partition, which may have more to delete.
          EXIT WHEN removed >= rows_max;
        END IF;
        purge_row.kept_us := greatest(purge_row.kept_us, (
          SELECT CASE WHEN NOT queen.is_emptied(hashes, payload) THEN created_us END FROM queen.durable_segment
          WHERE partition_id = partition_row.id AND base_offset < partition_row.purged_before
          ORDER BY base_offset DESC LIMIT 1
        ));
      END IF;
      purge_row.after_partition := partition_row.name;
    END LOOP;

    IF removed >= rows_max OR scanned >= partitions_max THEN
      at_queue := purge_row.queue_id;
    ELSIF purge_row.kept_us IS NULL OR window_start_us IS NULL THEN
      DELETE FROM queen.durable_purge WHERE log_group = queen.log_group() AND queue_id = purge_row.queue_id;
      CONTINUE;
    ELSE
      purge_row.after_partition := NULL;
    END IF;
    UPDATE queen.durable_purge SET after_partition = purge_row.after_partition, kept_us = purge_row.kept_us
    WHERE log_group = queen.log_group() AND queue_id = purge_row.queue_id;
  END LOOP;
END $$;
