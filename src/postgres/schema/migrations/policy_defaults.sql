-- Lets a policy set default options of durable queues.

ALTER TABLE queen.policy
  ADD COLUMN lease_s integer CHECK (lease_s BETWEEN 1 AND 315360000),
  ADD COLUMN retry_limit integer CHECK (retry_limit BETWEEN 0 AND 1000000),
  ADD COLUMN retry_delay_ms integer CHECK (retry_delay_ms BETWEEN 0 AND 86400000),
  ADD COLUMN max_deliveries integer CHECK (max_deliveries BETWEEN 0 AND 1000000),
  ADD COLUMN dedup_window_s integer CHECK (dedup_window_s BETWEEN 0 AND 315360000),
  ADD COLUMN retention_s integer CHECK (retention_s BETWEEN 0 AND 315360000);

COMMENT ON TABLE queen.policy IS 'Queue options by name pattern. Brokers apply changes within a second.';
