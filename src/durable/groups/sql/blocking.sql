-- The segment that holds offset $3 of partition $2, and the cursor of group $1 there. The delivery
-- columns are NULL unless that message awaits an ack. The ids must come from a statement that checked
-- the tenant.
SELECT part.name AS partition, segment.base_offset, segment.payload, cur.last_error,
       CASE WHEN cur.lease_id IS NOT NULL AND cur.lease_until_us > queen.now_us()
            THEN cur.lease_until_us END AS lease_until_us,
       CASE WHEN cur.lease_until_us > queen.now_us() THEN cur.lease_id END AS lease_id
FROM queen.durable_partition AS part
CROSS JOIN LATERAL (
  SELECT stored.base_offset, stored.payload FROM queen.durable_segment AS stored
  WHERE stored.partition_id = part.id AND stored.base_offset <= $3::bigint AND NOT queen.is_emptied(stored.hashes, stored.payload)
  ORDER BY stored.base_offset DESC LIMIT 1
) AS segment
LEFT JOIN LATERAL (
  SELECT stored.* FROM queen.durable_cursor AS stored
  WHERE stored.group_id = $1::bigint AND stored.partition_id = part.id
    AND stored.committed <= $3::bigint AND stored.batch_end > $3::bigint AND stored.delivered_us > 0
  OFFSET 0
) AS cur ON true
WHERE part.id = $2::bigint
