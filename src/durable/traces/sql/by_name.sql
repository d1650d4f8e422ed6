-- One page of the traces of tenant $1 named $2, newest first. Each row includes the segment that
-- contains its message, unless that is purged, until the segments total more than $5 bytes. $6 has the
-- permitted queues (NULL: all). Only ids below $7 are listed.
SELECT page.*, CASE WHEN sum(page.segment_bytes) OVER (
         ORDER BY page.id DESC ROWS UNBOUNDED PRECEDING
       ) <= $5 THEN containing.payload END AS payload, containing.base_offset
FROM (
  SELECT stored.id, stored.partition_id, stored.transaction_id, stored.message_offset,
         stored.group_name, stored.worker, stored.event, stored.data, stored.created_us,
         named.queue, part.name AS partition, part.purged_before, ARRAY(
           SELECT label.name FROM queen.trace_name AS label
           WHERE label.queue_id = stored.queue_id AND label.trace_id = stored.id ORDER BY label.name
         ) AS names, (
           SELECT octet_length(segment.payload) FROM queen.durable_segment AS segment
           WHERE segment.partition_id = stored.partition_id
             AND segment.base_offset BETWEEN part.purged_before AND stored.message_offset
           ORDER BY segment.base_offset DESC LIMIT 1
         ) AS segment_bytes
  FROM (
    SELECT label.trace_id, owner.name AS queue FROM queen.trace_name AS label
    CROSS JOIN LATERAL (
      SELECT queue.name FROM queen.durable_queue AS queue WHERE queue.id = label.queue_id OFFSET 0
    ) AS owner
    WHERE label.tenant = $1 AND label.name = $2 AND label.trace_id < $7
      AND ($6::text[] IS NULL OR owner.name LIKE ANY ($6::text[]))
    ORDER BY label.trace_id DESC LIMIT $3 OFFSET $4
  ) AS named
  CROSS JOIN LATERAL (
    SELECT trace.* FROM queen.trace WHERE trace.id = named.trace_id OFFSET 0
  ) AS stored
  LEFT JOIN LATERAL (
    SELECT name, purged_before FROM queen.durable_partition WHERE id = stored.partition_id OFFSET 0
  ) AS part ON true
) AS page
LEFT JOIN LATERAL (
  SELECT segment.base_offset, segment.payload FROM queen.durable_segment AS segment
  WHERE segment.partition_id = page.partition_id AND segment.base_offset BETWEEN page.purged_before AND page.message_offset
    AND NOT queen.is_emptied(segment.hashes, segment.payload)
  ORDER BY segment.base_offset DESC LIMIT 1
) AS containing ON true
ORDER BY page.id DESC
