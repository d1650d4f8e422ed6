CREATE TABLE queen.spool_report (
  identity uuid PRIMARY KEY,
  broker text COLLATE "C" NOT NULL,
  address text NOT NULL,
  end_position bigint NOT NULL,
  messages bigint NOT NULL
) WITH (fillfactor = 50);

COMMENT ON TABLE queen.spool_report IS
  'The last known backlog of each spool. It outlives the broker, until the spool has been replayed.';
COMMENT ON COLUMN queen.spool_report.broker IS 'The incarnation that last had the spool.';
COMMENT ON COLUMN queen.spool_report.end_position IS
  'The value of queen.durable_spool.stored once these messages have been replayed.';
