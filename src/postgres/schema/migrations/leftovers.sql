-- Extends the background sweep to the expiry checks of deleted queues and the state of deleted stream
-- queries, and frees the rows that earlier deletions left behind.
ALTER TABLE queen.durable_leftover
  DROP CONSTRAINT durable_leftover_kind_check,
  ADD CONSTRAINT durable_leftover_kind_check
    CHECK (kind IN ('check', 'group', 'partition', 'queue', 'stream_query', 'trace', 'trace_name'));

INSERT INTO queen.durable_leftover (kind, id, log_group)
SELECT DISTINCT 'check', queue_id, log_group FROM queen.expiry_check
WHERE NOT EXISTS (SELECT FROM queen.durable_queue WHERE id = queue_id);

DELETE FROM queen.tenant_usage WHERE kv_rows = 0 AND timer_rows = 0;

UPDATE queen.durable_discovery SET excepted = ARRAY(SELECT id FROM queen.durable_queue WHERE id = ANY (excepted))
WHERE excepted <> '{}';
