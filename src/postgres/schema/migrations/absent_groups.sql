-- Adds the functions queen.absent_groups and queen.queue_groups. They search by namespace and task.
ALTER TABLE queen.durable_discovery
  ADD COLUMN patterns text[],
  DROP CONSTRAINT durable_discovery_pkey,
  ADD PRIMARY KEY (tenant, namespace, task, group_name);

COMMENT ON COLUMN queen.durable_discovery.patterns IS
  'LIKE patterns for the queues that the tokens of those pops may consume. NULL if unknown, which matches all.';
