-- The acceptance time of the first message that the group of query $1, whose name has the prefix $3,
-- has leased in partition $2. Returns no row if it has leased none.
SELECT segment.created_us
FROM queen.stream_query AS query
CROSS JOIN LATERAL (
  SELECT id FROM queen.durable_group
  WHERE tenant = query.tenant AND queue = query.source_queue AND name = $3::text || query.name OFFSET 0
) AS own
CROSS JOIN LATERAL (
  SELECT committed FROM queen.durable_cursor
  WHERE group_id = own.id AND partition_id = $2
    AND lease_id IS NOT NULL AND lease_until_us > queen.now_us() AND batch_end > committed
  OFFSET 0
) AS leased
CROSS JOIN LATERAL (
  SELECT created_us FROM queen.durable_segment
  WHERE partition_id = $2 AND base_offset <= leased.committed ORDER BY base_offset DESC LIMIT 1
) AS segment
WHERE query.id = $1
