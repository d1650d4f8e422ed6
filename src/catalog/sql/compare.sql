-- For each input queue that is declared: its 1-based index and whether its options are unchanged.
SELECT requested.ordinal, stored.options = requested.options AS is_same
FROM unnest($1::uuid[], $2::text[], $3::text[]) WITH ORDINALITY AS requested (tenant, queue, options, ordinal)
JOIN queen.ephemeral_queue AS stored
  ON stored.tenant = requested.tenant AND stored.queue = requested.queue
