-- The offset of the message with transaction id hash $3 in partition $2 of tenant $1, if it can be
-- found without scanning the whole partition. Searches the range delivered to group $4 first, then
-- the queue's deduplication window as of time $5, but only about 32,768 messages of each. Each
-- message has 8 bytes in `hashes`.
WITH owner AS (
  SELECT queue.name, coalesce((queue.options::jsonb ->> 'dedup_window_s')::bigint, 0) AS window_s
  FROM (
    -- Without OFFSET 0, the planner could scan all queues of the tenant.
    SELECT * FROM queen.durable_queue WHERE id = (SELECT queue_id FROM queen.durable_partition WHERE id = $2) OFFSET 0
  ) AS queue
  WHERE queue.tenant = $1
)
SELECT found.message_offset
FROM (
  SELECT greatest(committed, batch_end - 32768) AS first_offset, batch_end AS end_offset
  FROM queen.durable_cursor
  WHERE partition_id = $2 AND committed < batch_end AND group_id = (
    SELECT id FROM queen.durable_group
    WHERE tenant = $1 AND queue = (SELECT name FROM owner) AND name = $4
  )
  UNION ALL
  SELECT greatest(queen.durable_offset_at($2, $5::bigint - window_s * 1000000), (
    SELECT base_offset - 32768 FROM queen.durable_segment WHERE partition_id = $2
    ORDER BY base_offset DESC LIMIT 1
  )), 9223372036854775807
  FROM owner WHERE window_s > 0
) AS candidate
CROSS JOIN LATERAL (
  SELECT base_offset + position($3::bytea IN hashes) / 8 AS message_offset
  FROM queen.durable_segment
  WHERE partition_id = $2 AND position($3::bytea IN hashes) % 8 = 1
    AND base_offset < candidate.end_offset
    AND base_offset >= coalesce((
      SELECT base_offset FROM queen.durable_segment
      WHERE partition_id = $2 AND base_offset <= candidate.first_offset
      ORDER BY base_offset DESC LIMIT 1
    ), 0)
  ORDER BY base_offset DESC LIMIT 1
) AS found
LIMIT 1
