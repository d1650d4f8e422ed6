-- $1 tenant, $2 queue
SELECT id FROM queen.durable_queue WHERE tenant = $1::uuid AND name = $2::text
