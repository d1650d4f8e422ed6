-- Records the ids of removed partitions, so that the retention worker deletes their segments later.
INSERT INTO queen.durable_leftover (kind, id) SELECT 'partition', unnest($1::bigint[])
