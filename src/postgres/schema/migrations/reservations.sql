-- From this version on, a stored message can name a consumer group. Releases before 0.8.0 would take
-- that name for a part of the payload.
CREATE TABLE queen.durable_reservation (
  partition_id bigint NOT NULL,
  start_offset bigint NOT NULL,
  end_offset bigint NOT NULL CHECK (end_offset > start_offset),
  group_name text COLLATE "C" NOT NULL,
  queue_id bigint NOT NULL,
  PRIMARY KEY (partition_id, end_offset)
);

CREATE INDEX durable_reservation_queue ON queen.durable_reservation (queue_id);

COMMENT ON TABLE queen.durable_reservation IS
  'Ranges of replayed dead letters that only one group receives. Deleted with their segments.';
COMMENT ON COLUMN queen.durable_reservation.end_offset IS 'Exclusive. Ranges do not overlap.';
COMMENT ON COLUMN queen.durable_partition.holes IS
  'The number of those messages after each of positions, without reserved ones; see queen.count_live.';
