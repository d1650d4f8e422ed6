-- Lets queen.skip_reserved count reserved messages without reading each range. Releases before 0.9.0
-- would store ranges without totals.
ALTER TABLE queen.durable_reservation ADD COLUMN partition_total bigint, ADD COLUMN group_total bigint;

UPDATE queen.durable_reservation AS stored SET partition_total = totals.partition_total, group_total = totals.group_total
FROM (
  SELECT partition_id, end_offset,
    sum(end_offset - start_offset) OVER (PARTITION BY partition_id ORDER BY end_offset) AS partition_total,
    sum(end_offset - start_offset) OVER (PARTITION BY partition_id, group_name ORDER BY end_offset) AS group_total
  FROM queen.durable_reservation
) AS totals
WHERE stored.partition_id = totals.partition_id AND stored.end_offset = totals.end_offset;

ALTER TABLE queen.durable_reservation ALTER COLUMN partition_total SET NOT NULL, ALTER COLUMN group_total SET NOT NULL;

CREATE INDEX durable_reservation_group ON queen.durable_reservation (partition_id, group_name, end_offset)
WHERE group_total > 0;
CREATE INDEX durable_reservation_run ON queen.durable_reservation (partition_id, (end_offset - partition_total), end_offset)
WHERE partition_total > 0;

COMMENT ON COLUMN queen.durable_reservation.partition_total IS
  'Running total of the reserved messages of the partition, up to end_offset. Only differences are meaningful.';
COMMENT ON COLUMN queen.durable_reservation.group_total IS 'Like partition_total, for the messages of this group.';
