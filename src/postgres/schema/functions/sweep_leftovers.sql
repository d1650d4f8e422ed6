-- Deletes up to rows_max rows that belonged to deleted queues, partitions, groups and stream queries,
-- and returns the count, or rows_max if it has added entries. A lower result means that no unlocked
-- work remains. A large segment counts as several rows.
--
-- durable_leftover is scanned once per call. Rescanning it for each entry would revisit the rows
-- just deleted: 50 ms per 1,000 rows instead of 12.
CREATE OR REPLACE FUNCTION queen.sweep_leftovers(rows_max integer) RETURNS integer
LANGUAGE plpgsql AS $$
DECLARE
  leftover record;
  removed integer;
  last_base bigint;
  total integer := 0;
  has_added boolean := false;
BEGIN
  FOR leftover IN
    SELECT kind, id FROM queen.durable_leftover WHERE log_group = queen.log_group()
    ORDER BY kind, id LIMIT rows_max FOR UPDATE SKIP LOCKED
  LOOP
    EXIT WHEN total >= rows_max;
    CASE leftover.kind
    WHEN 'check' THEN
      -- The engine deletes checks that are due. Waiting for its commit could cause a deadlock.
      DELETE FROM queen.expiry_check WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.expiry_check WHERE queue_id = leftover.id AND queue_id <> 0
        ORDER BY queue_id, due_us LIMIT rows_max - total FOR UPDATE SKIP LOCKED
      ));
    WHEN 'group' THEN
      DELETE FROM queen.durable_cursor WHERE group_id = leftover.id AND partition_id <= (
        SELECT max(chunk.partition_id) FROM (
          SELECT partition_id FROM queen.durable_cursor WHERE group_id = leftover.id
          ORDER BY partition_id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'partition' THEN
      DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.stream_state WHERE partition_id = leftover.id AND query_id <> 0
        LIMIT rows_max - total
      ));
      GET DIAGNOSTICS removed = ROW_COUNT;
      total := total + removed;
      DELETE FROM queen.durable_reservation WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.durable_reservation WHERE partition_id = leftover.id LIMIT rows_max - total
      ));
      GET DIAGNOSTICS removed = ROW_COUNT;
      total := total + removed;
      SELECT max(chunk.base_offset), total + coalesce(sum(chunk.cost - 1), 0) INTO last_base, total FROM (
        SELECT *, sum(cost) OVER (ORDER BY base_offset) - cost AS earlier_cost FROM (
          SELECT base_offset, queen.deletion_cost(payload) AS cost FROM queen.durable_segment
          WHERE partition_id = leftover.id ORDER BY base_offset LIMIT rows_max - total
        ) AS oldest
      ) AS chunk
      WHERE chunk.earlier_cost < rows_max - total;
      DELETE FROM queen.durable_segment WHERE partition_id = leftover.id AND base_offset <= last_base;
    WHEN 'queue' THEN
      WITH deleted AS (
        DELETE FROM queen.durable_partition WHERE ctid = ANY (ARRAY(
          SELECT ctid FROM queen.durable_partition WHERE queue_id = leftover.id
          ORDER BY queue_id, name LIMIT rows_max - total
        ))
        RETURNING id
      ), added AS (
        INSERT INTO queen.durable_leftover (kind, id) SELECT 'partition', id FROM deleted ON CONFLICT DO NOTHING
      )
      SELECT count(*) INTO removed FROM deleted;
      total := total + removed;
      has_added := has_added OR removed > 0;
      DELETE FROM queen.dead_letter WHERE queue_id = leftover.id AND id <= (
        SELECT max(chunk.id) FROM (
          SELECT id FROM queen.dead_letter WHERE queue_id = leftover.id
          ORDER BY id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'stream_query' THEN
      DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.stream_state WHERE query_id = leftover.id
        ORDER BY query_id, partition_id, key LIMIT rows_max - total
      ));
    WHEN 'trace' THEN
      DELETE FROM queen.trace WHERE queue_id = leftover.id AND id <= (
        SELECT max(chunk.id) FROM (
          SELECT id FROM queen.trace WHERE queue_id = leftover.id
          ORDER BY id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'trace_name' THEN
      DELETE FROM queen.trace_name WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.trace_name WHERE queue_id = leftover.id
        ORDER BY queue_id, trace_id LIMIT rows_max - total
      ));
    END CASE;
    GET DIAGNOSTICS removed = ROW_COUNT;
    total := total + removed;
    -- Staying under the limit normally means that the entry is finished. Segments are rechecked
    -- because retention may have deleted some of the selected rows concurrently.
    IF total < rows_max AND NOT (leftover.kind = 'partition' AND EXISTS (
      SELECT FROM queen.durable_segment WHERE partition_id = leftover.id
    )) THEN
      DELETE FROM queen.durable_leftover
      WHERE log_group = queen.log_group() AND kind = leftover.kind AND id = leftover.id;
      total := total + 1;
    END IF;
  END LOOP;
  RETURN CASE WHEN has_added THEN rows_max ELSE total END;
END $$;
