ALTER TABLE queen.durable_cursor ADD COLUMN earlier_deliveries bytea;

COMMENT ON COLUMN queen.durable_cursor.earlier_deliveries IS
  'How often the unsettled messages were delivered before the last lease; NULL for never.';
