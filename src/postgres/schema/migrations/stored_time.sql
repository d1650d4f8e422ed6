ALTER TABLE queen.durable_segment ADD COLUMN stored_us bigint;

COMMENT ON COLUMN queen.durable_segment.stored_us IS
  'The time of the commit if it replayed a spool, whose messages were accepted earlier. Otherwise NULL.';
