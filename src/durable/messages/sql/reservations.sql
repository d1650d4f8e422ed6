-- Lists the reserved ranges that overlap one range per partition. The ids must come from a statement
-- that checked the tenant.
-- $1 partition ids, $2 first offsets, $3 last offsets
SELECT requested.id AS partition_id, reserved.start_offset, reserved.end_offset, reserved.group_name
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS requested (id, first_offset, last_offset)
CROSS JOIN LATERAL (
  SELECT * FROM queen.durable_reservation
  WHERE partition_id = requested.id AND end_offset > requested.first_offset AND start_offset <= requested.last_offset
    -- The index has only end_offset, so without this bound the scan would read all later ranges.
    AND end_offset <= coalesce((
      SELECT end_offset FROM queen.durable_reservation
      WHERE partition_id = requested.id AND end_offset > requested.last_offset ORDER BY end_offset LIMIT 1
    ), requested.last_offset)
  OFFSET 0
) AS reserved
ORDER BY reserved.end_offset
