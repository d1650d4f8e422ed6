-- Counts the distinct trace names of tenant $1, ignoring the remaining rows of deleted queues.
-- $2 has the permitted queues (NULL: all).
SELECT count(DISTINCT named.name) AS total FROM queen.trace_name AS named
WHERE named.tenant = $1
  AND named.queue_id IN (
    SELECT owner.id FROM queen.durable_queue AS owner
    WHERE owner.tenant = $1 AND ($2::text[] IS NULL OR owner.name LIKE ANY ($2::text[]))
  )
