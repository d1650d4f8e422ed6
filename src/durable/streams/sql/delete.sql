-- Deletes stream query $2 of tenant $1, and its consumer group $3 from all queues. The state and the
-- cursors are left to the background sweep.
WITH deleted_query AS (
  DELETE FROM queen.stream_query WHERE tenant = $1 AND name = $2 RETURNING id
), deleted_groups AS (
  DELETE FROM queen.durable_group WHERE tenant = $1 AND name = $3 AND EXISTS (TABLE deleted_query)
  RETURNING id
), to_sweep AS (
  INSERT INTO queen.durable_leftover (kind, id)
  SELECT 'stream_query', id FROM deleted_query UNION ALL SELECT 'group', id FROM deleted_groups
)
SELECT EXISTS (TABLE deleted_query) AS deleted
