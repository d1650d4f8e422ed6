-- The retention worker deletes the segments later.
INSERT INTO queen.durable_leftover (kind, id) SELECT 'partition', unnest($1::bigint[])
