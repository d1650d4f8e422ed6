DELETE FROM queen.ephemeral_queue AS stored
USING unnest($1::uuid[], $2::text[]) AS requested (tenant, queue)
WHERE stored.tenant = requested.tenant AND stored.queue = requested.queue
