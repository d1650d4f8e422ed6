-- By task ($3) alone where no namespace ($2) is named; what is not named is NULL. Only the first discovery of
-- a group ($4) writes: its time ($5).
WITH first AS (
  INSERT INTO queen.durable_discovery (tenant, group_name, namespace, task, since_us)
  SELECT $1::uuid, $4::text, coalesce($2::text, ''), coalesce($3::text, ''), $5::bigint WHERE $4::text IS NOT NULL
  ON CONFLICT DO NOTHING
)
SELECT found.name, (found.created_us >= noted.since_us AND found.id <> ALL (noted.excepted)) IS TRUE AS is_younger
FROM (
  SELECT id, name, created_us FROM queen.durable_queue
  WHERE tenant = $1 AND namespace = $2 AND ($3 IS NULL OR task = $3)
  UNION ALL
  SELECT id, name, created_us FROM queen.durable_queue WHERE tenant = $1 AND $2 IS NULL AND task = $3
) AS found
LEFT JOIN queen.durable_discovery AS noted
  ON (noted.tenant, noted.group_name, noted.namespace, noted.task) = ($1, $4, coalesce($2, ''), coalesce($3, ''))
ORDER BY found.name
