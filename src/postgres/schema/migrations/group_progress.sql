-- Records the progress of each cursor, so that a stuck group is recognised from the rows alone.

ALTER TABLE queen.durable_cursor
  ADD COLUMN delivered_us bigint NOT NULL DEFAULT 0,
  ADD COLUMN acked_us bigint NOT NULL DEFAULT 0,
  ADD COLUMN last_error text;

COMMENT ON COLUMN queen.durable_cursor.delivered_us IS
  'The time of the last delivery that did not repeat an unsettled message, or 0.';
COMMENT ON COLUMN queen.durable_cursor.acked_us IS
  'When a consumer last settled a message, or 0. Unlike settled_us, it ignores expiry.';
COMMENT ON COLUMN queen.durable_cursor.last_error IS
  'The last error that a consumer reported since committed or delivered_us changed.';

UPDATE queen.durable_cursor SET
  acked_us = settled_us,
  delivered_us = CASE WHEN batch_end > committed THEN (SELECT coalesce(min(engine_us), 0) FROM queen.engine_state) ELSE 0 END
WHERE settled_us > 0 OR batch_end > committed;
