-- The current tables, indexes and triggers of the `queen` schema. Its functions are in functions/.
-- New databases are created from these files. Any change also needs a migration (docs/internals/contributing.md).
--
-- Columns ending in `_us` are microseconds since the Unix epoch in engine time; see queen.now_us.
-- They are bigint because they are only compared and added to.

CREATE TABLE queen.schema_version (
  version integer PRIMARY KEY,
  fingerprint text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT now(),
  oldest_release text
);

COMMENT ON TABLE queen.schema_version IS 'One row per applied script, with its hash. Do not edit.';

-- CATALOG: declared ephemeral queues, tenant grants, policies and pause switches.
--
-- Triggers make every writer, including a manual one, lock and increment the single revision row.
-- Commits are therefore ordered by revision, and a reader that has seen one revision has seen all
-- earlier ones.
CREATE TABLE queen.revision (
  one boolean PRIMARY KEY DEFAULT true CHECK (one),
  revision bigint NOT NULL DEFAULT 0,
  purged bigint NOT NULL DEFAULT 0
);

COMMENT ON TABLE queen.revision IS 'Counter of catalog changes, polled by brokers. Do not edit.';
COMMENT ON COLUMN queen.revision.purged IS
  'Newest revision whose tombstones were purged. A broker behind it reloads the whole catalog.';

INSERT INTO queen.revision DEFAULT VALUES;

CREATE TABLE queen.ephemeral_queue (
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL CHECK (octet_length(queue) BETWEEN 1 AND 512),
  options text NOT NULL,
  revision bigint NOT NULL,
  changed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (tenant, queue)
);

CREATE INDEX ephemeral_queue_revision ON queen.ephemeral_queue (revision);

COMMENT ON TABLE queen.ephemeral_queue IS
  'Declared ephemeral queues. Their messages exist only in RAM.';
COMMENT ON COLUMN queen.ephemeral_queue.options IS 'JSON object, exactly as the client sent it.';
COMMENT ON COLUMN queen.ephemeral_queue.revision IS
  'Revision of the last change; set by a trigger.';
COMMENT ON COLUMN queen.ephemeral_queue.changed_at IS 'Time of the last change; set by a trigger.';

CREATE TABLE queen.ephemeral_queue_removed (
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL,
  revision bigint NOT NULL,
  removed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (tenant, queue)
);

CREATE INDEX ephemeral_queue_removed_revision ON queen.ephemeral_queue_removed (revision);

COMMENT ON TABLE queen.ephemeral_queue_removed IS
  'Tombstones of deleted declarations, kept for an hour so that every broker sees them. Do not '
  'edit.';

CREATE TABLE queen.ephemeral_grant (
  tenant uuid PRIMARY KEY,
  enabled boolean NOT NULL DEFAULT true,
  max_bytes bigint CHECK (max_bytes >= 0),
  max_queues bigint CHECK (max_queues >= 0),
  max_messages_per_second bigint CHECK (max_messages_per_second >= 1),
  default_options jsonb CHECK (jsonb_typeof(default_options) = 'object')
);

COMMENT ON TABLE queen.ephemeral_grant IS
  'Per-tenant ephemeral quotas. Written by operators; brokers apply changes within a second.';
COMMENT ON COLUMN queen.ephemeral_grant.tenant IS 'Tenant UUID.';
COMMENT ON COLUMN queen.ephemeral_grant.enabled IS
  'If false, push, pop, ack and configure are rejected with 403 feature_gated.';
COMMENT ON COLUMN queen.ephemeral_grant.max_bytes IS
  'Payload bytes per broker; NULL for no tenant limit. Lowering it drops no messages.';
COMMENT ON COLUMN queen.ephemeral_grant.max_queues IS
  'Declared and implicit queues per broker; NULL for no tenant limit.';
COMMENT ON COLUMN queen.ephemeral_grant.max_messages_per_second IS
  'Push rate and burst size per broker; NULL uses the broker default.';
COMMENT ON COLUMN queen.ephemeral_grant.default_options IS
  'Options of implicit queues, as in a configure request; NULL uses the broker defaults.';

CREATE TABLE queen.policy (
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  pattern text NOT NULL,
  class text NOT NULL DEFAULT 'all' CHECK (class IN ('all', 'ephemeral', 'durable')),
  priority integer NOT NULL DEFAULT 0,
  message_ttl_ms bigint CHECK (message_ttl_ms BETWEEN 0 AND 315360000000),
  expires_ms bigint CHECK (expires_ms BETWEEN 1 AND 315360000000),
  lease_s integer CHECK (lease_s BETWEEN 1 AND 315360000),
  retry_limit integer CHECK (retry_limit BETWEEN 0 AND 1000000),
  retry_delay_ms integer CHECK (retry_delay_ms BETWEEN 0 AND 86400000),
  max_deliveries integer CHECK (max_deliveries BETWEEN 0 AND 1000000),
  dedup_window_s integer CHECK (dedup_window_s BETWEEN 0 AND 315360000),
  retention_s integer CHECK (retention_s BETWEEN 0 AND 315360000),
  group_expires_ms bigint CHECK (group_expires_ms BETWEEN 1 AND 315360000000),
  PRIMARY KEY (tenant, name)
);

COMMENT ON TABLE queen.policy IS 'Queue options by name pattern. Brokers apply changes within a second.';
COMMENT ON COLUMN queen.policy.pattern IS 'Regular expression for queue names, evaluated by brokers.';

CREATE TABLE queen.switch (
  name text COLLATE "C" PRIMARY KEY,
  enabled boolean NOT NULL
);

COMMENT ON TABLE queen.switch IS 'Pause switches. Brokers apply changes within a second.';
COMMENT ON COLUMN queen.switch.name IS
  'The pause target, such as ephemeral. A missing row means enabled.';
COMMENT ON COLUMN queen.switch.enabled IS 'If false, the target is paused on all brokers.';

INSERT INTO queen.switch VALUES ('ephemeral', true);

CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.ephemeral_queue
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TRIGGER before_row BEFORE INSERT OR UPDATE ON queen.ephemeral_queue
FOR EACH ROW EXECUTE FUNCTION queen.before_queue_row();
CREATE TRIGGER after_delete AFTER DELETE ON queen.ephemeral_queue
REFERENCING OLD TABLE AS deleted_rows FOR EACH STATEMENT EXECUTE FUNCTION queen.after_queue_delete();
CREATE TRIGGER after_truncate AFTER TRUNCATE ON queen.ephemeral_queue
FOR EACH STATEMENT EXECUTE FUNCTION queen.after_queue_truncate();

CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.ephemeral_grant
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.switch
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();

CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.policy
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();

CREATE TABLE queen.cluster (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  view_version bigint NOT NULL,
  joins bigint NOT NULL DEFAULT 1,
  secret bytea NOT NULL
);

COMMENT ON TABLE queen.cluster IS 'One row, written by the first broker that joins.';
COMMENT ON COLUMN queen.cluster.view_version IS 'Incremented by every join, departure and election.';
COMMENT ON COLUMN queen.cluster.secret IS 'Authenticates brokers to each other. Grants access to all tenants.';

CREATE TABLE queen.broker (
  incarnation text COLLATE "C" PRIMARY KEY,
  address text NOT NULL,
  version text NOT NULL,
  number bigint NOT NULL,
  is_stopping boolean NOT NULL DEFAULT false,
  heartbeats bigint NOT NULL DEFAULT 0,
  can_lead boolean NOT NULL DEFAULT true,
  error text,
  backend_pid integer NOT NULL DEFAULT pg_backend_pid(),
  server_started_at timestamptz NOT NULL DEFAULT pg_postmaster_start_time(),
  is_excluded boolean NOT NULL DEFAULT false
) WITH (fillfactor = 50);

COMMENT ON TABLE queen.broker IS 'The members of the cluster. Each updates its own row.';
COMMENT ON COLUMN queen.broker.incarnation IS 'Random id generated at each broker start.';
COMMENT ON COLUMN queen.broker.address IS 'Host and port at which other brokers reach it.';
COMMENT ON COLUMN queen.broker.number IS 'Position in the order of joins. Determines its ephemeral queues.';
COMMENT ON COLUMN queen.broker.heartbeats IS 'A broker is evicted when this stops increasing.';
COMMENT ON COLUMN queen.broker.can_lead IS 'False while the broker is stopping or its engine has stalled.';
COMMENT ON COLUMN queen.broker.error IS 'Why its engine cannot commit.';
COMMENT ON COLUMN queen.broker.backend_pid IS 'With server_started_at, identifies its heartbeat connection.';
COMMENT ON COLUMN queen.broker.is_excluded IS
  'Set by any broker when links of this one have failed. It then owns no ephemeral queues.';

-- DURABLE QUEUES.
--
-- Only the leader of a log group writes its rows, and it caches them. Do not edit them while a broker runs.
CREATE TABLE queen.log_groups (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  count integer NOT NULL
);

COMMENT ON TABLE queen.log_groups IS 'QUEEN_LOG_GROUPS of the first broker. Do not edit.';

CREATE TABLE queen.encryption_key (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  fingerprint text
);
COMMENT ON TABLE queen.encryption_key IS
  'The key that every broker must have; see queen.use_encryption_key. Do not edit.';
COMMENT ON COLUMN queen.encryption_key.fingerprint IS
  'As in the header of each encrypted payload, in hexadecimal. NULL if the cluster has no key.';

CREATE TABLE queen.leader (
  log_group integer PRIMARY KEY,
  broker text COLLATE "C"
);

INSERT INTO queen.leader (log_group) VALUES (0);

COMMENT ON TABLE queen.leader IS 'The incarnation of the elected broker, which may start a term.';

-- Separate from queen.engine_state, so that the row that every write reads has few dead versions.
CREATE TABLE queen.term (
  log_group integer PRIMARY KEY,
  number bigint NOT NULL DEFAULT 1
);

INSERT INTO queen.term (log_group) VALUES (0);

COMMENT ON TABLE queen.term IS 'The fencing token; see queen.check_term and queen.begin_term.';

CREATE TABLE queen.engine_state (
  log_group integer PRIMARY KEY,
  next_id bigint NOT NULL DEFAULT 1,
  engine_us bigint NOT NULL DEFAULT 0,
  database_us bigint NOT NULL DEFAULT 0
);

INSERT INTO queen.engine_state (log_group) VALUES (0);

COMMENT ON TABLE queen.engine_state IS 'The state that a new leader takes over.';
COMMENT ON COLUMN queen.engine_state.next_id IS
  'The next id for a queue, partition or group. Ids are never reused.';
COMMENT ON COLUMN queen.engine_state.engine_us IS
  'Engine time at the last checkpoint, when the clock of the server showed database_us.';

CREATE TABLE queen.durable_queue (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  namespace text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  options jsonb NOT NULL,
  created_us bigint NOT NULL,
  expired_dlq bigint NOT NULL DEFAULT 0,
  expired_forwarded bigint NOT NULL DEFAULT 0,
  expired_dropped bigint NOT NULL DEFAULT 0,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  UNIQUE (tenant, name)
);

-- Discovery pops filter by namespace, task or both, and read the queues a page at a time.
-- The indexes are partial so that a plan made on an empty table cannot use them to find a name.
CREATE INDEX durable_queue_namespace ON queen.durable_queue (tenant, namespace, task, name) WHERE namespace <> '';
CREATE INDEX durable_queue_task ON queen.durable_queue (tenant, task, name) WHERE task <> '';

COMMENT ON TABLE queen.durable_queue IS 'Durable queues.';
COMMENT ON COLUMN queen.durable_queue.namespace IS 'Empty if unset.';
COMMENT ON COLUMN queen.durable_queue.task IS 'Empty if unset.';
COMMENT ON COLUMN queen.durable_queue.options IS
  'Effective options. Missing keys take their default; unknown keys are ignored.';

CREATE TABLE queen.durable_partition (
  id bigint PRIMARY KEY,
  queue_id bigint NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  created_us bigint NOT NULL,
  expired_before bigint,
  expired bytea,
  positions bigint[],
  holes bigint[],
  purged_before bigint NOT NULL DEFAULT 0,
  UNIQUE (queue_id, name)
);

COMMENT ON COLUMN queen.durable_partition.expired IS
  'The messages after expired_before that have expired. NULL until the partition uses a TTL.';
COMMENT ON COLUMN queen.durable_partition.holes IS
  'The number of those messages after each of positions, without reserved ones; see queen.count_live.';
COMMENT ON COLUMN queen.durable_partition.purged_before IS
  'The offset at which the latest purge ended, or 0. A segment boundary, and at most expired_before.';

COMMENT ON TABLE queen.durable_partition IS
  'Partitions. The tail offset is derived from the last segment, so an append updates no row, '
  'which saves a quarter of the cost of a small batch.';

-- Messages are packed because the per-row cost (executor, index, WAL header) exceeds that of a
-- small payload. There is no secondary index, as it would slow every push.
--
-- toast_tuple_target is at its maximum, so rows up to 8,160 bytes stay inline, which is 10% faster
-- to append. Larger rows are stored uncompressed (EXTERNAL) to save CPU on the commit path.
--
-- fillfactor 80 keeps small rows out of the gaps left by 7 KB rows. Filling those gaps cost one
-- full-page image each after every checkpoint: 168 MB of WAL instead of 39.
--
-- Vacuum runs at 2% dead rows rather than 20%, because space freed by retention is needed again
-- immediately. ANALYZE runs rarely: no plan depends on statistics, and each run invalidates the
-- cached plans of all brokers.
CREATE TABLE queen.durable_segment (
  partition_id bigint NOT NULL,
  base_offset bigint NOT NULL CHECK (base_offset >= 0),
  created_us bigint NOT NULL,
  count integer NOT NULL CHECK (count > 0),
  hashes bytea NOT NULL,
  payload bytea NOT NULL,
  stored_us bigint,
  PRIMARY KEY (partition_id, base_offset)
) WITH (
  fillfactor = 80,
  toast_tuple_target = 8160,
  autovacuum_vacuum_scale_factor = 0.02,
  autovacuum_vacuum_threshold = 10000,
  autovacuum_analyze_scale_factor = 0.5,
  autovacuum_analyze_threshold = 100000,
  toast.autovacuum_vacuum_scale_factor = 0.02,
  toast.autovacuum_vacuum_threshold = 10000
);

ALTER TABLE queen.durable_segment
  ALTER COLUMN hashes SET STORAGE EXTERNAL,
  ALTER COLUMN payload SET STORAGE EXTERNAL;

COMMENT ON TABLE queen.durable_segment IS
  'Packed messages, one row per partition and batch. Retention deletes from the oldest end. The '
  'last segment defines the tail offset, so only its hashes and payload are emptied.';
COMMENT ON COLUMN queen.durable_segment.base_offset IS 'Offset of the first message.';
COMMENT ON COLUMN queen.durable_segment.created_us IS
  'Acceptance time of the last message. Non-decreasing within a partition, to allow binary '
  'search.';
COMMENT ON COLUMN queen.durable_segment.hashes IS
  'Eight-byte hash of each transaction id, so the dedup window can be loaded without payloads.';
COMMENT ON COLUMN queen.durable_segment.payload IS
  'Messages in the segment encoding of the broker.';
COMMENT ON COLUMN queen.durable_segment.stored_us IS
  'The time of the commit if it replayed a spool, whose messages were accepted earlier. Otherwise NULL.';

-- Each such message names its group too. These rows let readers count and skip them without payloads.
CREATE TABLE queen.durable_reservation (
  partition_id bigint NOT NULL,
  start_offset bigint NOT NULL,
  end_offset bigint NOT NULL CHECK (end_offset > start_offset),
  group_name text COLLATE "C" NOT NULL,
  queue_id bigint NOT NULL,
  partition_total bigint NOT NULL,
  group_total bigint NOT NULL,
  PRIMARY KEY (partition_id, end_offset)
);

CREATE INDEX durable_reservation_queue ON queen.durable_reservation (queue_id);

-- For queen.skip_reserved. They are partial, so that no plan uses them in place of the primary key.
CREATE INDEX durable_reservation_group ON queen.durable_reservation (partition_id, group_name, end_offset)
WHERE group_total > 0;
CREATE INDEX durable_reservation_run ON queen.durable_reservation (partition_id, (end_offset - partition_total), end_offset)
WHERE partition_total > 0;

COMMENT ON TABLE queen.durable_reservation IS
  'Ranges of replayed dead letters that only one group receives. Deleted with their segments.';
COMMENT ON COLUMN queen.durable_reservation.end_offset IS 'Exclusive. Ranges do not overlap.';
COMMENT ON COLUMN queen.durable_reservation.partition_total IS
  'Running total of the reserved messages of the partition, up to end_offset. Only differences are meaningful.';
COMMENT ON COLUMN queen.durable_reservation.group_total IS 'Like partition_total, for the messages of this group.';

CREATE TABLE queen.durable_group (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  mode text COLLATE "C" NOT NULL CHECK (mode IN ('all', 'new', 'from')),
  from_us bigint CHECK ((from_us IS NULL) = (mode <> 'from')),
  created_us bigint NOT NULL,
  conflation boolean NOT NULL DEFAULT false,
  UNIQUE (tenant, queue, name)
);

COMMENT ON TABLE queen.durable_group IS 'Consumer groups, one row per group and queue.';
COMMENT ON COLUMN queen.durable_group.queue IS
  'Queue name rather than id, because a group can register before its queue exists.';
COMMENT ON COLUMN queen.durable_group.mode IS
  'Start position in the partitions that existed at the first pop: all, new or from.';
COMMENT ON COLUMN queen.durable_group.from_us IS 'Start time when mode is from.';

-- The key starts with the group because a pop reads many partitions of one group. fillfactor 50
-- allows HOT updates, provided that only the key is indexed. Page pruning leaves little for vacuum
-- to do. ANALYZE runs rarely, as for segments.
CREATE TABLE queen.durable_cursor (
  group_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  committed bigint NOT NULL,
  batch_end bigint NOT NULL,
  lease_until_us bigint NOT NULL DEFAULT 0,
  held_until_us bigint NOT NULL DEFAULT 0,
  settled_us bigint NOT NULL DEFAULT 0,
  settled_count bigint NOT NULL DEFAULT 0,
  retries integer NOT NULL DEFAULT 0,
  attempts integer NOT NULL DEFAULT 0,
  lease_id uuid,
  isolated_end bigint NOT NULL DEFAULT 0,
  delivered_us bigint NOT NULL DEFAULT 0,
  acked_us bigint NOT NULL DEFAULT 0,
  last_error text,
  lease_s integer NOT NULL DEFAULT 0,
  expired_leases integer NOT NULL DEFAULT 0,
  earlier_deliveries bytea,
  PRIMARY KEY (group_id, partition_id)
) WITH (
  fillfactor = 50,
  autovacuum_vacuum_threshold = 10000,
  autovacuum_analyze_scale_factor = 0.5,
  autovacuum_analyze_threshold = 100000
);

COMMENT ON TABLE queen.durable_cursor IS
  'Position of a group in a partition. A missing row means offset 0 and no lease.';
COMMENT ON COLUMN queen.durable_cursor.committed IS 'First unsettled offset.';
COMMENT ON COLUMN queen.durable_cursor.batch_end IS
  'Exclusive end offset of the current or most recent lease.';
COMMENT ON COLUMN queen.durable_cursor.lease_id IS
  'Lease on offsets from committed to batch_end; NULL if none.';
COMMENT ON COLUMN queen.durable_cursor.lease_s IS
  'The duration of the last lease that a pop has taken, without extensions, or 0.';
COMMENT ON COLUMN queen.durable_cursor.held_until_us IS
  'Delivery is delayed until this time; 0 for no delay.';
COMMENT ON COLUMN queen.durable_cursor.delivered_us IS
  'The time of the last delivery that did not repeat an unsettled message, or 0.';
COMMENT ON COLUMN queen.durable_cursor.acked_us IS
  'When a consumer last settled a message, or 0. Unlike settled_us, it ignores expiry.';
COMMENT ON COLUMN queen.durable_cursor.last_error IS
  'The last error that a consumer reported since committed or delivered_us changed.';
COMMENT ON COLUMN queen.durable_cursor.expired_leases IS
  'Expired leases counted against the message at committed. Valid only up to attempts.';
COMMENT ON COLUMN queen.durable_cursor.earlier_deliveries IS
  'How often the unsettled messages were delivered before the last lease; NULL for never.';

CREATE TABLE queen.dead_letter (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  queue_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  group_name text COLLATE "C" NOT NULL,
  message_offset bigint NOT NULL,
  error text NOT NULL,
  retries integer NOT NULL,
  failed_us bigint NOT NULL,
  transaction_id text COLLATE "C" NOT NULL,
  record bytea NOT NULL,
  attempts integer NOT NULL DEFAULT 0,
  reason text NOT NULL DEFAULT 'rejected',
  expired_us bigint,
  ttl_source text
);

-- Dead letters are listed by queue and looked up by partition and transaction id. The id is hashed
-- because it may exceed the size limit of an index entry.
CREATE INDEX dead_letter_queue ON queen.dead_letter (queue_id, id);
CREATE INDEX dead_letter_address ON queen.dead_letter (partition_id, hashtextextended(transaction_id, 0));

COMMENT ON TABLE queen.dead_letter IS 'Dead-lettered messages. Not subject to retention.';
COMMENT ON COLUMN queen.dead_letter.record IS 'The message, encoded as a one-record segment.';

CREATE TABLE queen.durable_leftover (
  kind text COLLATE "C" NOT NULL
    CHECK (kind IN ('check', 'group', 'partition', 'queue', 'stream_query', 'trace', 'trace_name')),
  id bigint NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  PRIMARY KEY (log_group, kind, id)
);

COMMENT ON TABLE queen.durable_leftover IS
  'Deleted queues, partitions and groups whose dependent rows await queen.sweep_leftovers. '
  'Deleting millions of rows at once would block every broker.';

-- Clients identify the traced message by partition and transaction id. Its offset is recorded when
-- known, so that the payload can be shown without a search.
CREATE TABLE queen.trace (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  queue_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  transaction_id text COLLATE "C" NOT NULL,
  message_offset bigint,
  group_name text COLLATE "C" NOT NULL,
  worker text,
  event text NOT NULL,
  data text NOT NULL,
  created_us bigint NOT NULL
);

CREATE INDEX trace_message ON queen.trace (partition_id, hashtextextended(transaction_id, 0));
CREATE INDEX trace_queue ON queen.trace (queue_id, id);

COMMENT ON TABLE queen.trace IS
  'Trace events that clients recorded for messages. Deleted with their queue.';
COMMENT ON COLUMN queen.trace.data IS
  'JSON as sent. Stored as text because jsonb rejects some valid JSON and reorders keys.';
COMMENT ON COLUMN queen.trace.message_offset IS
  'NULL if the message was not found when the trace was recorded.';

CREATE TABLE queen.trace_name (
  queue_id bigint NOT NULL,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  trace_id bigint NOT NULL,
  PRIMARY KEY (tenant, name, trace_id)
);

-- Finds the names of one trace, or of a deleted queue.
CREATE INDEX trace_name_trace ON queen.trace_name (queue_id, trace_id);

COMMENT ON TABLE queen.trace_name IS 'Search labels of traces.';

-- A spool buffers pushes accepted during a database outage. Its position advances in the
-- transaction that replays the entries, so each is stored exactly once.
CREATE TABLE queen.durable_spool (
  identity uuid PRIMARY KEY,
  stored bigint NOT NULL DEFAULT 0,
  changed_at timestamptz NOT NULL DEFAULT now()
);

COMMENT ON TABLE queen.durable_spool IS 'Replay position of each spool. Do not edit.';
COMMENT ON COLUMN queen.durable_spool.stored IS
  'Sequence number of the first entry not yet replayed.';

CREATE TABLE queen.spool_report (
  identity uuid PRIMARY KEY,
  broker text COLLATE "C" NOT NULL,
  address text NOT NULL,
  end_position bigint NOT NULL,
  messages bigint NOT NULL
) WITH (fillfactor = 50);

COMMENT ON TABLE queen.spool_report IS
  'The last known backlog of each spool. It outlives the broker, until the spool has been replayed.';
COMMENT ON COLUMN queen.spool_report.broker IS 'The incarnation that last had the spool.';
COMMENT ON COLUMN queen.spool_report.end_position IS
  'The value of queen.durable_spool.stored once these messages have been replayed.';

-- A partial index, because most queues have neither retention nor a maximum wait time.
CREATE INDEX durable_queue_retained ON queen.durable_queue (log_group, id) WHERE queen.retention_age_us(options) IS NOT NULL;

-- A discovery pop registers its group on each queue it finds, and this row registers it on each that is
-- created or relabelled later. In mode `new` the group would miss the first messages of a queue that it
-- joins late, so queues created after since_us are read from the beginning.
CREATE TABLE queen.durable_discovery (
  tenant uuid NOT NULL,
  group_name text COLLATE "C" NOT NULL,
  namespace text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  since_us bigint NOT NULL,
  excepted bigint[] NOT NULL DEFAULT '{}',
  patterns text[],
  mode text COLLATE "C" CHECK (mode IN ('all', 'new', 'from')),
  from_us bigint,
  conflation boolean NOT NULL DEFAULT false,
  PRIMARY KEY (tenant, namespace, task, group_name)
);

COMMENT ON TABLE queen.durable_discovery IS
  'When a group first popped by namespace and task (empty matches any). Deleted with the group.';
COMMENT ON COLUMN queen.durable_discovery.excepted IS
  'Queues from which the group was deleted; there it restarts like a new group.';
COMMENT ON COLUMN queen.durable_discovery.patterns IS
  'LIKE patterns for the queues that the tokens of those pops may consume. NULL if unknown, which matches all.';
COMMENT ON COLUMN queen.durable_discovery.mode IS
  'With from_us and conflation, the options of the first pop. NULL if unknown, which counts as all until the next pop.';

-- Vacuum must not truncate the next two tables, because that takes an exclusive lock. Values are
-- text, since jsonb would reorder keys and reject \u0000.
CREATE TABLE queen.kv (
  tenant uuid NOT NULL,
  version bigint NOT NULL,
  expires_us bigint,
  updated_us bigint NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  namespace text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  value text NOT NULL,
  PRIMARY KEY (tenant, namespace, key)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

CREATE INDEX kv_expiry ON queen.kv (log_group, expires_us) WHERE expires_us IS NOT NULL;

-- Lets scans read the rows of one tenant without passing those of others.
-- The default tenant is left out, so that a broker without tenancy does not maintain this index.
-- Being partial, it also cannot be chosen for other statements by a plan made on an empty table.
CREATE INDEX kv_tenant_expiry ON queen.kv (tenant, expires_us)
WHERE tenant <> '00000000-0000-0000-0000-000000000001' AND expires_us IS NOT NULL;

COMMENT ON TABLE queen.kv IS 'KV entries and lock permits. The leader caches them; do not edit.';

CREATE TABLE queen.timer (
  tenant uuid NOT NULL,
  message_id uuid NOT NULL,
  deliver_us bigint NOT NULL,
  due_us bigint NOT NULL,
  created_us bigint NOT NULL,
  updated_us bigint NOT NULL,
  attempts integer NOT NULL,
  payload_bytes integer NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  zstd boolean NOT NULL,
  client_encrypted boolean NOT NULL,
  encrypted boolean NOT NULL,
  queue text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  partition text COLLATE "C" NOT NULL,
  last_error text,
  ttl_ms bigint,
  transaction_id bytea NOT NULL,
  producer bytea,
  payload bytea NOT NULL,
  PRIMARY KEY (tenant, queue, key)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

CREATE INDEX timer_due ON queen.timer (log_group, due_us, message_id);

-- Like kv_tenant_expiry.
CREATE INDEX timer_tenant_due ON queen.timer (tenant, due_us, message_id)
WHERE tenant <> '00000000-0000-0000-0000-000000000001';

COMMENT ON TABLE queen.timer IS 'Pending timers. The leader caches them; do not edit.';
COMMENT ON COLUMN queen.timer.due_us IS 'The next attempt: deliver_us, or later after a failure.';

CREATE TABLE queen.tenant_usage (
  tenant uuid PRIMARY KEY,
  kv_rows bigint NOT NULL,
  kv_bytes bigint NOT NULL,
  timer_rows bigint NOT NULL,
  timer_bytes bigint NOT NULL
) WITH (fillfactor = 10);

COMMENT ON TABLE queen.tenant_usage IS 'Totals of queen.kv and queen.timer, committed with their rows.';

CREATE TABLE queen.stream_query (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL,
  source_queue text COLLATE "C" NOT NULL,
  sink_queue text COLLATE "C",
  config_hash text COLLATE "C" NOT NULL,
  UNIQUE (name, tenant)
);

CREATE INDEX stream_query_source ON queen.stream_query (source_queue, tenant);

COMMENT ON TABLE queen.stream_query IS 'Registered stream queries. The leader caches them; do not edit.';

CREATE TABLE queen.stream_state (
  query_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  updated_us bigint NOT NULL,
  window_end_ms float8,
  key bytea NOT NULL,
  value bytea NOT NULL,
  PRIMARY KEY (query_id, partition_id, key)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

-- Compressing large values would delay every other write of the same commit.
ALTER TABLE queen.stream_state ALTER COLUMN value SET STORAGE EXTERNAL;

-- Partial, so that a plan made on an empty table cannot use it to find a key.
CREATE INDEX stream_state_partition ON queen.stream_state (partition_id) WHERE query_id <> 0;

COMMENT ON TABLE queen.stream_state IS 'JSON state of stream queries. Deleted with its source partition.';

CREATE TABLE queen.expiry_check (
  log_group integer NOT NULL DEFAULT queen.log_group(),
  kind integer NOT NULL,
  due_us bigint NOT NULL,
  queue_id bigint NOT NULL,
  tenant uuid NOT NULL,
  subject text COLLATE "C" NOT NULL,
  name text COLLATE "C" NOT NULL,
  PRIMARY KEY (log_group, kind, due_us, queue_id, subject)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);

-- Partial, so that a plan made on an empty table cannot use it to find a key.
CREATE INDEX expiry_check_queue ON queen.expiry_check (queue_id, due_us) WHERE queue_id <> 0;

COMMENT ON TABLE queen.expiry_check IS 'When the leader must look for expired messages or queues. Do not edit.';

CREATE TABLE queen.expired_queue (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL
);

CREATE INDEX expired_queue_name ON queen.expired_queue (tenant, name);

COMMENT ON TABLE queen.expired_queue IS 'Queues that expired while they had dead letters.';

CREATE VIEW queen.dead_letter_owner AS
SELECT id, tenant, name FROM queen.durable_queue UNION ALL SELECT id, tenant, name FROM queen.expired_queue;

COMMENT ON VIEW queen.dead_letter_owner IS 'The queues whose dead letters are visible.';

CREATE TABLE queen.durable_purge (
  log_group integer NOT NULL DEFAULT queen.log_group(),
  queue_id bigint NOT NULL,
  after_partition text COLLATE "C" DEFAULT '',
  kept_us bigint,
  PRIMARY KEY (log_group, queue_id)
);

COMMENT ON TABLE queen.durable_purge IS 'Queues whose purged messages await queen.delete_purged.';
COMMENT ON COLUMN queen.durable_purge.after_partition IS
  'The scan continues after this partition. NULL while it waits for kept_us to leave the dedup window.';
COMMENT ON COLUMN queen.durable_purge.kept_us IS 'The time of the newest purged segment that the scan has kept.';
