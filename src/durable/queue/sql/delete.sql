-- Deletes queue $2 of tenant $1 with its consumer groups. Groups can be registered before their
-- queue exists, so they are deleted either way. Partitions, segments, cursors, dead letters, traces
-- and expiry checks may number in the millions and are left to the background sweep.
--
-- $3 is true if the queue is deleted because it was unused. Its dead letters are then kept, with an
-- `expired_queue` row and the partition rows that supply their names. `predecessors` removes such
-- rows of earlier queues with the same name, unless $3 is true and they still have dead letters.
WITH deleted_queue AS (
  DELETE FROM queen.durable_queue WHERE tenant = $1 AND name = $2 RETURNING id
), kept AS (
  INSERT INTO queen.expired_queue (id, tenant, name)
  SELECT id, $1, $2 FROM deleted_queue
  WHERE $3 AND EXISTS (SELECT FROM queen.dead_letter WHERE queue_id = deleted_queue.id OFFSET 0)
  RETURNING id
), predecessors AS (
  DELETE FROM queen.expired_queue AS earlier WHERE tenant = $1 AND name = $2
    AND NOT ($3 AND EXISTS (SELECT FROM queen.dead_letter WHERE queue_id = earlier.id OFFSET 0))
  RETURNING id
), deleted_partitions AS (
  DELETE FROM queen.durable_partition AS part
  WHERE queue_id = (TABLE kept) AND NOT EXISTS (SELECT FROM queen.dead_letter WHERE partition_id = part.id OFFSET 0)
), deleted_groups AS (
  DELETE FROM queen.durable_group WHERE tenant = $1 AND queue = $2 RETURNING id
), discoveries AS (
  UPDATE queen.durable_discovery SET excepted = array_remove(excepted, (TABLE deleted_queue))
  WHERE tenant = $1 AND (TABLE deleted_queue) = ANY (excepted)
), to_sweep AS (
  INSERT INTO queen.durable_leftover (kind, id)
  SELECT kind, id FROM deleted_queue CROSS JOIN unnest(ARRAY['trace', 'trace_name']) AS kind
  UNION ALL SELECT 'queue', id FROM deleted_queue WHERE NOT EXISTS (TABLE kept)
  UNION ALL SELECT 'queue', id FROM predecessors
  UNION ALL SELECT 'check', id FROM deleted_queue WHERE EXISTS (
    SELECT FROM queen.expiry_check WHERE queue_id = deleted_queue.id AND queue_id <> 0 OFFSET 0
  )
  UNION ALL SELECT 'partition', id FROM queen.durable_partition WHERE queue_id = (TABLE kept)
  UNION ALL SELECT 'group', id FROM deleted_groups
)
SELECT EXISTS (SELECT FROM deleted_queue) AS existed
