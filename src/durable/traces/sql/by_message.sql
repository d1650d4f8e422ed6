-- The newest $4 traces for transaction id $3 in partition $2 of tenant $1, oldest first. Older
-- ones are omitted once the data reaches $5 bytes. $6 has the permitted queues (NULL: all).
SELECT page.* FROM (
  SELECT stored.id, stored.partition_id, stored.transaction_id, stored.message_offset,
         stored.group_name, stored.worker, stored.event, stored.data, stored.created_us,
         owner.name AS queue, (
           SELECT part.name FROM queen.durable_partition AS part WHERE part.id = stored.partition_id
         ) AS partition, ARRAY(
           SELECT label.name FROM queen.trace_name AS label
           WHERE label.queue_id = stored.queue_id AND label.trace_id = stored.id ORDER BY label.name
         ) AS names, sum(octet_length(stored.data)) OVER (
           ORDER BY stored.id DESC ROWS UNBOUNDED PRECEDING
         ) - octet_length(stored.data) AS preceding_total
  FROM (
    -- OFFSET 0 keeps the planner from reading the traces of all tenants in the order of their ids.
    SELECT trace.* FROM queen.trace
    WHERE trace.partition_id = $2 AND trace.transaction_id = $3
      AND hashtextextended(trace.transaction_id, 0) = hashtextextended($3, 0) OFFSET 0
  ) AS stored
  CROSS JOIN LATERAL (
    SELECT queue.tenant, queue.name FROM queen.durable_queue AS queue WHERE queue.id = stored.queue_id OFFSET 0
  ) AS owner
  WHERE owner.tenant = $1 AND ($6::text[] IS NULL OR owner.name LIKE ANY ($6::text[]))
  ORDER BY stored.id DESC LIMIT $4
) AS page
WHERE page.preceding_total < $5::bigint
ORDER BY page.id
