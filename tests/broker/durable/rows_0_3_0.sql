-- The data of a 0.3.0 database. {tenant} is its tenant, and {now} the time in microseconds.
-- The test inserts the segment and the dead letter.
INSERT INTO queen.log_groups (count) VALUES (1);
UPDATE queen.engine_state SET next_id = 100, engine_us = {now}, database_us = {now};

INSERT INTO queen.durable_queue (id, tenant, name, namespace, task, options, created_us, log_group)
VALUES (1, '{tenant}', 'q', '', '', '{}', {now}, 0);
INSERT INTO queen.durable_partition (id, queue_id, name, created_us) VALUES (2, 1, 'p', {now});
INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
VALUES (3, '{tenant}', 'q', 'g', 'all', {now});
INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end) VALUES (3, 2, 1, 1);
INSERT INTO queen.durable_spool (identity, stored) VALUES ('00000000-0000-0000-0000-000000000005', 7);

INSERT INTO queen.kv (tenant, version, updated_us, log_group, namespace, key, value)
VALUES ('{tenant}', 1, {now}, 0, 'n', 'k', '42');
INSERT INTO queen.timer (tenant, message_id, deliver_us, due_us, created_us, updated_us, attempts,
  payload_bytes, log_group, zstd, client_encrypted, encrypted, queue, key, partition, transaction_id, payload)
VALUES ('{tenant}', '00000000-0000-0000-0000-000000000006', {now}, {now}, {now}, {now}, 0,
  1, 0, false, false, false, 'fired', 'k', 'p', 't', '7');
INSERT INTO queen.tenant_usage VALUES ('{tenant}', 1, 2, 1, 1);

INSERT INTO queen.stream_query VALUES (4, '{tenant}', 's', 'q', NULL, 'hash');
INSERT INTO queen.stream_state (query_id, partition_id, updated_us, key, value) VALUES (4, 2, {now}, 'sum', '3');

INSERT INTO queen.ephemeral_queue (tenant, queue, options) VALUES ('{tenant}', 'e', '{"maxLength":5}');
INSERT INTO queen.ephemeral_grant (tenant) VALUES ('{tenant}');
