-- The queues of this log group that have encryptionEnabled.
SELECT tenant, name FROM queen.durable_queue
WHERE log_group = queen.log_group() AND options @> '{"encryption": true}'
ORDER BY tenant, name
