-- The groups that pop by the namespace ($3) or task ($4) that each queue ($1, $2) is about to get, with
-- a token that may consume it, unless they were deleted from it. A group's oldest discovery counts.
-- Returns at most $5 groups for each queue, and $6 in all.
SELECT key.n, matching.group_name, matching.since_us, matching.mode, matching.from_us, matching.conflation
FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[]) WITH ORDINALITY AS key (tenant, name, namespace, task, n)
CROSS JOIN LATERAL (
  SELECT DISTINCT ON (d.group_name) d.group_name, d.since_us, d.mode, d.from_us, d.conflation
  FROM (SELECT DISTINCT * FROM (VALUES (key.namespace, key.task), (key.namespace, ''), ('', key.task)) AS pair) AS label (namespace, task)
  CROSS JOIN LATERAL (
    SELECT * FROM queen.durable_discovery
    WHERE tenant = key.tenant AND namespace = label.namespace AND task = label.task OFFSET 0
  ) AS d
  WHERE (d.patterns IS NULL OR key.name LIKE ANY (d.patterns))
    AND coalesce((SELECT id FROM queen.durable_queue WHERE tenant = key.tenant AND name = key.name), 0) <> ALL (d.excepted)
  ORDER BY d.group_name, d.since_us LIMIT $5::bigint
) AS matching
ORDER BY key.n LIMIT $6::bigint
