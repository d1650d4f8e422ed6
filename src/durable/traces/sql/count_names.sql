-- Counts the distinct trace names of tenant $1, ignoring the remaining rows of deleted queues.
SELECT count(DISTINCT named.name) AS total FROM queen.trace_name AS named
WHERE named.tenant = $1
  AND EXISTS (SELECT FROM queen.durable_queue AS owner WHERE owner.id = named.queue_id)
