-- One page of the traces of tenant $1 named $2, newest first. Each row includes the segment that
-- contains its message, until the segments total more than $5 bytes.
SELECT page.*, CASE WHEN sum(page.segment_bytes) OVER (
         ORDER BY page.id DESC ROWS UNBOUNDED PRECEDING
       ) <= $5 THEN containing.payload END AS payload, containing.base_offset
FROM (
  SELECT stored.id, stored.partition_id, stored.transaction_id, stored.message_offset,
         stored.group_name, stored.worker, stored.event, stored.data, stored.created_us,
         owner.name AS queue, (
           SELECT part.name FROM queen.durable_partition AS part WHERE part.id = stored.partition_id
         ) AS partition, ARRAY(
           SELECT label.name FROM queen.trace_name AS label
           WHERE label.queue_id = stored.queue_id AND label.trace_id = stored.id ORDER BY label.name
         ) AS names, (
           SELECT octet_length(segment.payload) FROM queen.durable_segment AS segment
           WHERE segment.partition_id = stored.partition_id
             AND segment.base_offset <= stored.message_offset
           ORDER BY segment.base_offset DESC LIMIT 1
         ) AS segment_bytes
  FROM queen.trace_name AS named
  JOIN queen.trace AS stored ON stored.id = named.trace_id
  JOIN queen.durable_queue AS owner ON owner.id = stored.queue_id
  WHERE named.tenant = $1 AND named.name = $2
  ORDER BY named.trace_id DESC LIMIT $3 OFFSET $4
) AS page
LEFT JOIN LATERAL (
  SELECT segment.base_offset, segment.payload FROM queen.durable_segment AS segment
  WHERE segment.partition_id = page.partition_id AND segment.base_offset <= page.message_offset
  ORDER BY segment.base_offset DESC LIMIT 1
) AS containing ON true
ORDER BY page.id DESC
