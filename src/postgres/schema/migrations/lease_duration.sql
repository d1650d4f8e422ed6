-- Records the duration that a pop has asked for, so that a long job is not reported as stuck.

ALTER TABLE queen.durable_cursor ADD COLUMN lease_s integer NOT NULL DEFAULT 0;

COMMENT ON COLUMN queen.durable_cursor.lease_s IS
  'The duration of the last lease that a pop has taken, without extensions, or 0.';
