-- Creates or replaces declarations of ephemeral queues. A trigger replaces the revision 0.
INSERT INTO queen.ephemeral_queue (tenant, queue, options, revision)
SELECT tenant, queue, options, 0
FROM unnest($1::uuid[], $2::text[], $3::text[]) AS requested (tenant, queue, options)
ON CONFLICT (tenant, queue) DO UPDATE SET options = excluded.options
