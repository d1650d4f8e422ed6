ALTER TABLE queen.durable_cursor ADD COLUMN expired_leases integer NOT NULL DEFAULT 0;

COMMENT ON COLUMN queen.durable_cursor.expired_leases IS
  'Expired leases counted against the message at committed. Valid only up to attempts.';
