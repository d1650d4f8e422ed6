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

-- Only the partitions record earlier purges, and there are too many to search here.
INSERT INTO queen.durable_purge (log_group, queue_id) SELECT log_group, id FROM queen.durable_queue;
