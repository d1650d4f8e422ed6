-- Like names.sql, but in name order from after $5, which visits only the traces up to the page's end.
WITH RECURSIVE names AS (
  SELECT $5::text COLLATE "C" AS name
  UNION ALL
  SELECT following.name FROM names CROSS JOIN LATERAL (
    SELECT name FROM queen.trace_name WHERE tenant = $1 AND name > names.name ORDER BY name LIMIT 1
  ) AS following
)
SELECT names.name, counted.* FROM names
CROSS JOIN LATERAL (
  SELECT count(*) AS traces, count(DISTINCT (stored.partition_id, stored.transaction_id)) AS messages,
         max(stored.created_us) AS last_seen_us
  FROM queen.trace_name AS named
  CROSS JOIN LATERAL (
    SELECT FROM queen.durable_queue AS owner
    WHERE owner.id = named.queue_id AND ($4::text[] IS NULL OR owner.name LIKE ANY ($4::text[])) OFFSET 0
  ) AS owner
  CROSS JOIN LATERAL (
    SELECT trace.partition_id, trace.transaction_id, trace.created_us
    FROM queen.trace WHERE trace.id = named.trace_id OFFSET 0
  ) AS stored
  WHERE named.tenant = $1 AND named.name = names.name
) AS counted
WHERE names.name > $5::text AND counted.traces > 0
LIMIT $2 OFFSET $3
