-- The queues with a namespace ($2) and task ($3), either of which may be empty to match all, and
-- the first pop of a group ($4) with that selector.
SELECT d.since_us, d.excepted, ARRAY(
  SELECT name FROM queen.durable_queue
  WHERE tenant = $1 AND namespace = $2 AND namespace <> '' AND $3::text IN ('', task)
  UNION ALL
  SELECT name FROM queen.durable_queue WHERE $2 = '' AND tenant = $1 AND task = $3 AND task <> ''
  ORDER BY name
) AS queues
FROM (SELECT) AS one_row
LEFT JOIN queen.durable_discovery AS d
  ON (d.tenant, d.namespace, d.task, d.group_name) = ($1::uuid, $2::text, $3::text, $4::text)
