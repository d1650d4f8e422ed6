-- Counts the dead letters that each of the queues $1 received in the last $2 microseconds. Ids grow
-- with time, so only those rows and one more are read. With an equality instead of BETWEEN, the
-- planner could scan the primary key of all queues.
SELECT queue.id, (
  SELECT count(*) FROM queen.dead_letter AS letter
  WHERE letter.queue_id = queue.id AND letter.id > coalesce((
    SELECT older.id FROM queen.dead_letter AS older
    WHERE older.queue_id BETWEEN queue.id AND queue.id
      AND older.failed_us <= (SELECT queen.now_us()) - $2::bigint
    ORDER BY older.queue_id DESC, older.id DESC LIMIT 1
  ), 0)
    -- A queue with dropOldest overflows by design.
    AND letter.ttl_source IS DISTINCT FROM 'overflow'
) AS letters
FROM (SELECT unnest($1::bigint[]) AS id) AS queue
