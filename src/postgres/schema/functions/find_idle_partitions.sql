-- Finds idle partitions in queues with retention. Retention only empties the last segment of each
-- partition, so short-lived partitions would otherwise accumulate.
--
-- One call resumes after (at_queue, at_partition), scans up to partitions_max partitions and returns
-- as many as the engine can remove by writing rows_max rows (at least one), with their end offsets.
-- Consumers miss nothing: they have consumed everything, and read a re-created partition from 0.
CREATE OR REPLACE FUNCTION queen.find_idle_partitions(
  INOUT at_queue bigint, INOUT at_partition text, idle_us bigint, rows_max integer, partitions_max integer,
  OUT partition_ids bigint[], OUT offsets bigint[], OUT is_over boolean
)
LANGUAGE plpgsql STABLE AS $$
DECLARE
  now_us bigint := queen.now_us();
  queue_row record;
  partition_row record;
  groups bigint;
  scanned integer := 0;
  cost bigint := 0;
BEGIN
  partition_ids := '{}';
  offsets := '{}';
  is_over := false;
  <<scan>>
  LOOP
    SELECT id, tenant, name,
           now_us - greatest(idle_us, queen.retention_age_us(options),
             1000000 * coalesce((options->>'dedup_window_s')::bigint, 3600)) AS since_us
    INTO queue_row FROM queen.durable_queue
    WHERE log_group = queen.log_group() AND id >= at_queue AND queen.retention_age_us(options) IS NOT NULL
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
    scanned := scanned + 1;
    SELECT count(*) INTO groups FROM queen.durable_group
    WHERE tenant = queue_row.tenant AND queue = queue_row.name;
    FOR partition_row IN
      SELECT id, name, expired_before FROM queen.durable_partition WHERE queue_id = at_queue AND name > at_partition
      ORDER BY queue_id, name LIMIT greatest(partitions_max - scanned, 1)
    LOOP
      scanned := scanned + 1;
      IF queen.is_partition_idle(partition_row.id, queue_row.tenant, queue_row.name, partition_row.expired_before, queue_row.since_us) THEN
        -- The partition row, the leftover row and one cursor per group.
        cost := cost + 2 + groups;
        EXIT scan WHEN cost > rows_max AND cardinality(partition_ids) > 0;
        partition_ids := partition_ids || partition_row.id;
        offsets := offsets || (
          SELECT base_offset + count FROM queen.durable_segment
          WHERE partition_id = partition_row.id ORDER BY base_offset DESC LIMIT 1
        );
      END IF;
      at_partition := partition_row.name;
    END LOOP;
    EXIT scan WHEN scanned >= partitions_max;
    at_queue := at_queue + 1;
    at_partition := '';
  END LOOP;
END $$;
