-- Reads the newest dead letters of each queue below an id, and returns the newest $7 of them.
-- $1 tenant, $2 queue, $3 permitted queues (NULL: all), $4 exclusive end of the ids, $5 queue ids (NULL:
-- those that $1 to $3 select, with one dead letter each), $6 the dead letters to read of each, $7 limit
SELECT dead.id, dead.queue_id
FROM (
  SELECT queue.id, 1::bigint AS count FROM queen.dead_letter_owner AS queue
  WHERE $5::bigint[] IS NULL AND queue.tenant = $1::uuid AND ($2::text IS NULL OR queue.name = $2::text)
    AND ($3::text[] IS NULL OR queue.name LIKE ANY ($3::text[]))
  UNION ALL
  SELECT * FROM unnest($5::bigint[], $6::bigint[])
) AS queues
CROSS JOIN LATERAL (
  -- With an equality on queue_id, the planner may walk the primary key through the rows of all queues.
  SELECT stored.id, stored.queue_id FROM queen.dead_letter AS stored
  WHERE stored.queue_id >= queues.id AND (stored.queue_id, stored.id) < (queues.id, $4::bigint)
  ORDER BY stored.queue_id DESC, stored.id DESC LIMIT queues.count
) AS dead
ORDER BY dead.id DESC LIMIT $7::bigint
