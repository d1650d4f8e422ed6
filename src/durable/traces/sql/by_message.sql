-- The newest $4 traces for transaction id $3 in partition $2 of tenant $1, oldest first.
SELECT page.* FROM (
  SELECT stored.id, stored.partition_id, stored.transaction_id, stored.message_offset,
         stored.group_name, stored.worker, stored.event, stored.data, stored.created_us,
         owner.name AS queue, (
           SELECT part.name FROM queen.durable_partition AS part WHERE part.id = stored.partition_id
         ) AS partition, ARRAY(
           SELECT label.name FROM queen.trace_name AS label
           WHERE label.queue_id = stored.queue_id AND label.trace_id = stored.id ORDER BY label.name
         ) AS names
  FROM queen.trace AS stored
  JOIN queen.durable_queue AS owner ON owner.id = stored.queue_id AND owner.tenant = $1
  WHERE stored.partition_id = $2 AND stored.transaction_id = $3
    AND hashtextextended(stored.transaction_id, 0) = hashtextextended($3, 0)
  ORDER BY stored.id DESC LIMIT $4
) AS page
ORDER BY page.id
