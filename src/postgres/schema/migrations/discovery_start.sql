-- Stores the options with which a group that pops by namespace or task is registered on later queues.
ALTER TABLE queen.durable_discovery
  ADD COLUMN mode text COLLATE "C" CHECK (mode IN ('all', 'new', 'from')),
  ADD COLUMN from_us bigint,
  ADD COLUMN conflation boolean NOT NULL DEFAULT false;

COMMENT ON COLUMN queen.durable_discovery.mode IS
  'With from_us and conflation, the options of the first pop. NULL if unknown, which counts as all until the next pop.';

DROP FUNCTION IF EXISTS queen.queue_groups(uuid, text), queen.absent_groups(uuid, text);
