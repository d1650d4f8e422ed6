ALTER TABLE queen.policy
  ADD COLUMN group_expires_ms bigint CHECK (group_expires_ms BETWEEN 1 AND 315360000000);
