-- Unregisters group $2 of tenant $1 from queue $3, or from all queues if $3 is NULL, and returns
-- its cursor count per queue, and a row of 0 if the record of its pops by namespace or task is deleted too.
-- If $3 is set, that record is amended to exclude the queue, so that the next such pop treats the group
-- as new. The cursors are left to the background sweep.
WITH deleted AS (
  DELETE FROM queen.durable_group
  WHERE tenant = $1 AND name = $2 AND ($3::text IS NULL OR queue = $3)
  RETURNING id, queue
), deleted_discoveries AS (
  DELETE FROM queen.durable_discovery WHERE tenant = $1 AND group_name = $2 AND $3::text IS NULL RETURNING 1
), excepted AS (
  UPDATE queen.durable_discovery AS discovery SET excepted = array_remove(discovery.excepted, owner.id) || owner.id
  FROM queen.durable_queue AS owner
  WHERE discovery.tenant = $1 AND discovery.group_name = $2 AND owner.tenant = $1 AND owner.name = $3
    AND EXISTS (TABLE deleted)
), to_sweep AS (
  INSERT INTO queen.durable_leftover (kind, id) SELECT 'group', id FROM deleted
)
SELECT (
  SELECT count(*) FROM queen.durable_cursor AS stored WHERE stored.group_id = deleted.id
) AS cursors
FROM deleted
UNION ALL
SELECT 0 WHERE EXISTS (TABLE deleted_discoveries)
