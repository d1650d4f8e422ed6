-- Counts the traces of tenant $1 named $2, ignoring the remaining rows of deleted queues.
-- $3 has the permitted queues (NULL: all).
SELECT count(*) AS total FROM queen.trace_name AS named
WHERE named.tenant = $1 AND named.name = $2
  AND named.queue_id IN (
    SELECT owner.id FROM queen.durable_queue AS owner
    WHERE owner.tenant = $1 AND ($3::text[] IS NULL OR owner.name LIKE ANY ($3::text[]))
  )
