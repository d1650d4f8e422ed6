-- The last of the $2 queues that follow id $1. There is no row if fewer follow.
SELECT id FROM queen.durable_queue WHERE id > $1 ORDER BY id OFFSET $2::bigint - 1 LIMIT 1
