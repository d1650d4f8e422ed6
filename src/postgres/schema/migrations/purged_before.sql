-- The default is constant, so the table is not rewritten. Earlier purges left no record to fill it from.
ALTER TABLE queen.durable_partition ADD COLUMN purged_before bigint NOT NULL DEFAULT 0;

COMMENT ON COLUMN queen.durable_partition.purged_before IS
  'The offset at which the latest purge ended, or 0. A segment boundary, and at most expired_before.';
