-- Counts the namespaces and the tasks of tenant $1.
SELECT (SELECT count(DISTINCT namespace) FROM queen.durable_queue WHERE tenant = $1 AND namespace <> '') AS namespaces,
       (SELECT count(DISTINCT task) FROM queen.durable_queue WHERE tenant = $1 AND task <> '') AS tasks
