-- The parameters have one element for each pattern. A later pop only adds its patterns to the row, and
-- its options if those are unknown.
INSERT INTO queen.durable_discovery AS stored
  (tenant, group_name, namespace, task, since_us, patterns, mode, from_us, conflation)
SELECT tenant, group_name, namespace, task, min(since_us), array_agg(DISTINCT pattern),
  (array_agg(mode ORDER BY n))[1], (array_agg(from_us ORDER BY n))[1], (array_agg(conflation ORDER BY n))[1]
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::bigint[], $6::text[], $7::text[], $8::bigint[], $9::boolean[])
  WITH ORDINALITY AS new (tenant, group_name, namespace, task, since_us, pattern, mode, from_us, conflation, n)
GROUP BY tenant, group_name, namespace, task
ON CONFLICT (tenant, namespace, task, group_name) DO UPDATE
SET patterns = ARRAY(SELECT DISTINCT unnest(stored.patterns || excluded.patterns)),
  mode = coalesce(stored.mode, excluded.mode),
  from_us = CASE WHEN stored.mode IS NULL THEN excluded.from_us ELSE stored.from_us END,
  conflation = CASE WHEN stored.mode IS NULL THEN excluded.conflation ELSE stored.conflation END
