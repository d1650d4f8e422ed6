ALTER TABLE queen.broker
  ADD COLUMN is_excluded boolean NOT NULL DEFAULT false,
  DROP COLUMN adopted_joins,
  DROP COLUMN adopted_owners;

COMMENT ON COLUMN queen.broker.is_excluded IS
  'Set by any broker when links of this one have failed. It then owns no ephemeral queues.';
