-- The first and the last namespace or task of one page, or NULLs if it is empty.
-- $1 tenant, $2 'namespace' or 'task', $3 after, $4 limit, $5 offset, $6 permitted queues (NULL: all)
WITH page AS MATERIALIZED (
  SELECT DISTINCT label FROM (
    SELECT CASE $2::text WHEN 'namespace' THEN namespace ELSE task END AS label FROM queen.durable_queue
    WHERE tenant = $1::uuid AND ($6::text[] IS NULL OR name LIKE ANY ($6::text[]))
  ) AS queue
  WHERE label <> '' AND label > $3::text
  ORDER BY label LIMIT $4::bigint + 1 OFFSET $5::bigint
)
SELECT min(label) AS first, max(label) AS last, (SELECT count(*) > $4::bigint FROM page) AS has_more
FROM (SELECT label FROM page ORDER BY label LIMIT $4::bigint) AS listed
