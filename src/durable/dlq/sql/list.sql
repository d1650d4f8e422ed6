-- Lists dead letters, newest first. The page ends with the row that reaches the byte limit. Every row
-- carries the total number of matches; an empty page is one row that has only the total.
-- $1 tenant, $2 queue, $3 group, $4 partition, $5 from (us), $6 to (us), $7 limit, $8 offset,
-- $9 byte limit, $10 permitted queues (NULL: all), $11 dead letters to examine, $12 their ids
-- (NULL: all), $13 whether their group must have been deleted (NULL: either).
-- If is_over_limit is set, the result is wrong.
WITH listed AS MATERIALIZED (
  SELECT one.* FROM unnest($12::bigint[]) AS wanted (id)
  CROSS JOIN LATERAL (
    SELECT stored.id, stored.queue_id, stored.partition_id, stored.group_name, stored.failed_us,
           stored.message_offset, stored.reason
    FROM queen.dead_letter AS stored WHERE stored.id = wanted.id OFFSET 0
  ) AS one
), queues AS MATERIALIZED (
  SELECT queue.id, queue.name FROM (
    SELECT * FROM queen.dead_letter_owner WHERE $12::bigint[] IS NULL
    UNION ALL
    SELECT one.* FROM (SELECT DISTINCT queue_id FROM listed) AS wanted
    CROSS JOIN LATERAL (SELECT * FROM queen.dead_letter_owner WHERE id = wanted.queue_id OFFSET 0) AS one
  ) AS queue
  WHERE queue.tenant = $1::uuid AND ($2::text IS NULL OR queue.name = $2::text)
    AND ($10::text[] IS NULL OR queue.name LIKE ANY ($10::text[]))
), examined AS MATERIALIZED (
  SELECT dead.id, dead.partition_id, dead.queue_id,
         ($3::text IS NULL OR dead.group_name = $3::text)
           AND ($5::bigint IS NULL OR dead.failed_us >= $5::bigint)
           AND ($6::bigint IS NULL OR dead.failed_us < $6::bigint)
           AND ($4::text IS NULL OR $4::text = (
             SELECT part.name FROM queen.durable_partition AS part WHERE part.id = dead.partition_id
           ))
           AND ($13::boolean IS NULL OR $13::boolean = (
             SELECT is_orphaned FROM queen.dead_letter_group(
               $1::uuid, dead.queue, dead.group_name, dead.message_offset, dead.reason, dead.failed_us
             )
           )) AS is_match
  FROM (
    SELECT one.*, queues.name AS queue FROM queues
    CROSS JOIN LATERAL (
      SELECT stored.id, stored.queue_id, stored.partition_id, stored.group_name, stored.failed_us,
             stored.message_offset, stored.reason
      FROM queen.dead_letter AS stored WHERE stored.queue_id = queues.id OFFSET 0
    ) AS one
    WHERE $12::bigint[] IS NULL
    UNION ALL
    SELECT listed.*, queues.name FROM listed JOIN queues ON queues.id = listed.queue_id
  ) AS dead
  LIMIT $11::bigint + 1
), page AS MATERIALIZED (
  SELECT chosen.id, chosen.partition_id, queues.name AS queue,
         (SELECT part.name FROM queen.durable_partition AS part WHERE part.id = chosen.partition_id) AS partition
  FROM (SELECT * FROM examined WHERE is_match ORDER BY id DESC LIMIT $7::bigint OFFSET $8::bigint) AS chosen
  JOIN queues ON queues.id = chosen.queue_id
), sized AS (
  SELECT page.*, sum(dead.bytes) OVER (ORDER BY page.id DESC) - dead.bytes AS preceding_total
  FROM page
  CROSS JOIN LATERAL (
    SELECT octet_length(stored.record)::bigint + octet_length(stored.error) AS bytes
    FROM queen.dead_letter AS stored WHERE stored.id = page.id OFFSET 0
  ) AS dead
)
SELECT total.total, total.is_over_limit, dead.*
FROM (
  SELECT count(*) FILTER (WHERE is_match) AS total, count(*) > $11::bigint AS is_over_limit FROM examined
) AS total
LEFT JOIN LATERAL (
  SELECT sized.id, sized.partition_id, sized.queue, coalesce(sized.partition, '') AS partition,
         stored.group_name, stored.error, stored.retries, stored.failed_us, stored.transaction_id,
         stored.message_offset, stored.record,
         stored.attempts, stored.reason, stored.expired_us, stored.ttl_source, (
           SELECT is_orphaned FROM queen.dead_letter_group(
             $1::uuid, sized.queue, stored.group_name, stored.message_offset, stored.reason, stored.failed_us
           )
         ) AS is_orphaned
  FROM sized
  CROSS JOIN LATERAL (
    SELECT cur.* FROM queen.dead_letter AS cur WHERE cur.id = sized.id OFFSET 0
  ) AS stored
  WHERE sized.preceding_total < $9::bigint
  ORDER BY sized.id DESC
) AS dead ON true
ORDER BY dead.id DESC
