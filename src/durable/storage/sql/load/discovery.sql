-- Up to $7 queues with a namespace ($2) and task ($3), either of which may be empty to match all,
-- that follow task $5 and name $6. The first page also has the first pop of a group ($4) with that
-- selector, and whether that row has its mode and the patterns $8. With an equality on the task, the
-- planner could scan all of the tenant's names.
SELECT d.since_us, d.excepted, coalesce(d.patterns @> $8::text[] AND d.mode IS NOT NULL, false) AS is_recorded,
  coalesce(page.tasks, '{}') AS tasks, coalesce(page.names, '{}') AS names
FROM (
  SELECT array_agg(task ORDER BY task, name) AS tasks, array_agg(name ORDER BY task, name) AS names
  FROM (
    (SELECT task, name FROM queen.durable_queue
     WHERE $3::text = '' AND tenant = $1::uuid AND namespace = $2::text AND namespace <> ''
       AND (task, name) > ($5::text, $6::text)
     ORDER BY task, name LIMIT $7::bigint)
    UNION ALL
    (SELECT task, name FROM queen.durable_queue
     WHERE $3 <> '' AND tenant = $1 AND namespace = $2 AND namespace <> ''
       AND (task, name) > ($5, $6) AND task <= $3
     ORDER BY task, name LIMIT $7)
    UNION ALL
    (SELECT task, name FROM queen.durable_queue
     WHERE $2 = '' AND tenant = $1 AND task <> '' AND (task, name) > ($5, $6) AND task <= $3
     ORDER BY task, name LIMIT $7)
  ) AS matching
) AS page
LEFT JOIN queen.durable_discovery AS d
  ON $6 = '' AND (d.tenant, d.namespace, d.task, d.group_name) = ($1, $2, $3, $4::text)
