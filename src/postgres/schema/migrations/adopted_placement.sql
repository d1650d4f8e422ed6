ALTER TABLE queen.broker ADD COLUMN adopted_joins bigint, ADD COLUMN adopted_owners integer;

COMMENT ON COLUMN queen.broker.adopted_joins IS
  'With adopted_owners, identifies its placement of ephemeral queues: queen.cluster.joins at the time.';
COMMENT ON COLUMN queen.broker.adopted_owners IS
  'The number of members that were not stopping. Both are NULL until it has adopted a view.';
