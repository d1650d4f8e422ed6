-- Fills the current tables from those that unload.sql has made, and drops those.

INSERT INTO queen.ephemeral_queue (tenant, queue, options)
SELECT tenant, queue, options FROM queen.old_ephemeral_queue;
INSERT INTO queen.ephemeral_grant (tenant, enabled, max_bytes, max_queues, max_messages_per_second)
TABLE queen.old_ephemeral_grant;
DELETE FROM queen.switch;
INSERT INTO queen.switch (name, enabled) TABLE queen.old_switch;

-- All rows belong to log group 0.
SET LOCAL queen.log_group = 0;
SELECT queen.init_log_groups(1);
UPDATE queen.engine_state SET next_id = 2 * queue_shift FROM queen.old_id_range;

INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us)
SELECT id + queue_shift, tenant, name, namespace, task, options, created_us
FROM queen.old_durable_queue, queen.old_id_range;

INSERT INTO queen.durable_partition (id, queue_id, name, created_us)
SELECT id, queue_id + queue_shift, name, created_us FROM queen.old_durable_partition, queen.old_id_range;

INSERT INTO queen.durable_segment (partition_id, base_offset, created_us, count, hashes, payload)
TABLE queen.old_durable_segment;

INSERT INTO queen.durable_spool (identity, stored, changed_at) TABLE queen.old_durable_spool;

INSERT INTO queen.durable_group (id, tenant, queue, name, mode, from_us, created_us) TABLE queen.old_durable_group;

INSERT INTO queen.durable_discovery (tenant, group_name, namespace, task, since_us, excepted)
SELECT tenant, group_name, namespace, task, since_us, ARRAY(SELECT unnest(excepted) + queue_shift)
FROM queen.old_durable_discovery, queen.old_id_range;

INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end, lease_until_us, held_until_us,
  settled_us, settled_count, retries, attempts, lease_id, acked_us, delivered_us)
SELECT group_id, partition_id, committed, batch_end, lease_until_us, held_until_us,
  settled_us, settled_count, retries, attempts, lease_id, settled_us,
  CASE WHEN batch_end > committed THEN queen.unix_us(now()) ELSE 0 END
FROM queen.old_durable_cursor;

INSERT INTO queen.durable_leftover (kind, id)
SELECT kind, id + CASE WHEN kind IN ('group', 'partition') THEN 0 ELSE queue_shift END
FROM queen.old_durable_leftover, queen.old_id_range;

INSERT INTO queen.dead_letter (id, queue_id, partition_id, group_name, message_offset, error, retries, failed_us,
  transaction_id, record, reason)
OVERRIDING SYSTEM VALUE
SELECT id, queue_id + queue_shift, partition_id, group_name, message_offset, error, retries, failed_us,
  transaction_id, record, CASE error WHEN 'expired' THEN 'expired' ELSE 'rejected' END
FROM queen.old_dead_letter, queen.old_id_range;

INSERT INTO queen.trace (id, queue_id, partition_id, transaction_id, message_offset, group_name, worker, event, data,
  created_us)
OVERRIDING SYSTEM VALUE
SELECT id, queue_id + queue_shift, partition_id, transaction_id, message_offset, group_name, worker, event, data,
  created_us
FROM queen.old_trace, queen.old_id_range;

INSERT INTO queen.trace_name (queue_id, tenant, name, trace_id)
SELECT queue_id + queue_shift, tenant, name, trace_id FROM queen.old_trace_name, queen.old_id_range;

SELECT setval(pg_get_serial_sequence('queen.dead_letter', 'id'), next_dead_letter),
       setval(pg_get_serial_sequence('queen.trace', 'id'), next_trace)
FROM queen.old_id_range;

-- The prototype searched for messages past maxWaitTimeSeconds. The engine needs a check, whose kind
-- is DueKind::ExpiredMessages.
INSERT INTO queen.expiry_check (kind, due_us, queue_id, tenant, subject, name)
SELECT 2, 0, id, tenant, '{"partitions":{"after":""}}', name FROM queen.durable_queue
WHERE (options ->> 'max_wait_s')::bigint > 0;

DROP TABLE queen.old_ephemeral_queue, queen.old_ephemeral_grant, queen.old_switch, queen.old_durable_queue,
  queen.old_durable_partition, queen.old_durable_segment, queen.old_durable_group, queen.old_durable_cursor,
  queen.old_dead_letter, queen.old_durable_leftover, queen.old_trace, queen.old_trace_name, queen.old_durable_spool,
  queen.old_durable_discovery, queen.old_id_range;
