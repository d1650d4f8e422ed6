-- Inserts a trace with its names ($9). Returns no row if tenant $1 has no partition $2.
WITH part AS (
  SELECT stored.id, stored.queue_id FROM queen.durable_partition AS stored
  -- With a join, the planner could scan all queues of the tenant.
  WHERE stored.id = $2 AND (SELECT tenant FROM queen.durable_queue WHERE id = stored.queue_id) = $1
), inserted AS (
  INSERT INTO queen.trace (
    queue_id, partition_id, transaction_id, message_offset, group_name, worker, event, data, created_us
  )
  SELECT part.queue_id, part.id, $3, $4, $5, $6, $7, $8,
         queen.now_us()
  FROM part
  RETURNING id, queue_id
), named AS (
  INSERT INTO queen.trace_name (queue_id, tenant, name, trace_id)
  SELECT inserted.queue_id, $1, label, inserted.id FROM inserted CROSS JOIN unnest($9::text[]) AS label
)
SELECT id FROM inserted
