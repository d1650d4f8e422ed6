-- The first $1 bytes of some encrypted payloads: of a segment, or of a timer's bare payload. It reads
-- a bounded number of rows besides the queues, and so may miss some keys.
WITH sampled AS (
  (SELECT p.id FROM queen.durable_queue AS q,
     LATERAL (SELECT id FROM queen.durable_partition WHERE queue_id = q.id ORDER BY name LIMIT 100) AS p
   WHERE q.options @> '{"encryption": true}' LIMIT 1000)
  UNION
  (SELECT id FROM queen.durable_partition ORDER BY id DESC LIMIT 1000)
), segment AS (
  SELECT substr(s.payload, 1, $1) AS prefix FROM sampled, LATERAL (
    SELECT payload FROM queen.durable_segment WHERE partition_id = sampled.id
    ORDER BY base_offset DESC LIMIT 1
  ) AS s
  UNION ALL
  (SELECT substr(record, 1, $1) FROM queen.dead_letter ORDER BY id DESC LIMIT 1000)
)
-- The fifth byte has the flags of the first message.
SELECT prefix, true AS is_segment FROM segment
WHERE CASE WHEN octet_length(prefix) > 4 THEN get_byte(prefix, 4) & 4 <> 0 END
UNION ALL
(SELECT substr(payload, 1, $1), false
 FROM (SELECT payload, encrypted FROM queen.timer LIMIT 10000) AS timer WHERE encrypted LIMIT 1000)
