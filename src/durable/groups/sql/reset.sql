-- Moves group $2 of tenant $1 back to its start position in queue $3, or in all queues if $3 is
-- NULL, and returns the cursor count per queue. A partition without a cursor is already at the
-- start position, since it was empty or absent when the group registered. `= ANY (ARRAY[x])` forces
-- an index lookup regardless of table statistics. Messages accepted after time $4 are never skipped.
WITH moved AS (
  UPDATE queen.durable_cursor AS stored
  SET (committed, batch_end) = (
        SELECT start.new_offset, start.new_offset FROM (
          SELECT CASE consumer.mode WHEN 'all' THEN 0
            ELSE queen.durable_offset_at(
              stored.partition_id, least(coalesce(consumer.from_us, consumer.created_us), $4::bigint + 1)
            )
          END AS new_offset
        ) AS start
      ),
      lease_id = NULL, lease_until_us = 0, held_until_us = 0, retries = 0, attempts = 0, isolated_end = 0,
      earlier_deliveries = NULL, settled_us = 0, acked_us = 0, settled_count = 0
  FROM queen.durable_group AS consumer
  WHERE consumer.tenant = $1 AND consumer.name = $2 AND ($3::text IS NULL OR consumer.queue = $3)
    AND stored.group_id = ANY (ARRAY[consumer.id])
  RETURNING consumer.queue
)
SELECT count(*) AS cursors FROM moved GROUP BY queue
