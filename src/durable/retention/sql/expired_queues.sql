-- Examines up to $2 of this log group's expired queues after id $1, and deletes those that have no
-- dead letters left, with their partition rows. Each log group has its own range of 2^47 ids.
WITH page AS (
  SELECT id FROM queen.expired_queue
  WHERE id > greatest($1::bigint, queen.log_group()::bigint << 47) AND id < (queen.log_group()::bigint + 1) << 47
  ORDER BY id LIMIT $2::integer
), deleted AS (
  DELETE FROM queen.expired_queue WHERE id = ANY (ARRAY(
    SELECT id FROM page WHERE NOT EXISTS (SELECT FROM queen.dead_letter WHERE queue_id = page.id OFFSET 0)
  ))
  RETURNING id
), deleted_partitions AS (
  DELETE FROM queen.durable_partition WHERE queue_id = ANY (ARRAY(TABLE deleted))
)
SELECT CASE WHEN count(*) = $2 THEN max(id) END AS continue_after FROM page
