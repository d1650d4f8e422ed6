-- The parameters have one element for each pattern. A later pop only adds its patterns to the row.
INSERT INTO queen.durable_discovery AS stored (tenant, group_name, namespace, task, since_us, patterns)
SELECT tenant, group_name, namespace, task, min(since_us), array_agg(DISTINCT pattern)
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::bigint[], $6::text[])
  AS new (tenant, group_name, namespace, task, since_us, pattern)
GROUP BY tenant, group_name, namespace, task
ON CONFLICT (tenant, namespace, task, group_name) DO UPDATE
SET patterns = ARRAY(SELECT DISTINCT unnest(stored.patterns || excluded.patterns))
