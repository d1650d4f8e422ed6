-- One page of the trace names of tenant $1, most recently used first.
-- $4 has the permitted queues (NULL: all).
SELECT named.name, count(*) AS traces,
       count(DISTINCT (stored.partition_id, stored.transaction_id)) AS messages,
       max(stored.created_us) AS last_seen_us
FROM queen.trace_name AS named
CROSS JOIN LATERAL (
  SELECT trace.partition_id, trace.transaction_id, trace.created_us
  FROM queen.trace WHERE trace.id = named.trace_id OFFSET 0
) AS stored
WHERE named.tenant = $1
  AND named.queue_id IN (
    SELECT owner.id FROM queen.durable_queue AS owner
    WHERE owner.tenant = $1 AND ($4::text[] IS NULL OR owner.name LIKE ANY ($4::text[]))
  )
GROUP BY named.name
ORDER BY max(stored.created_us) DESC, named.name
LIMIT $2 OFFSET $3
