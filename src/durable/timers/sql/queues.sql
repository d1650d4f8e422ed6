-- Up to $3 queues of tenant $1 after name $2 that have timers, each with their number, which is
-- capped at $5, and the earliest due time. $4 has the permitted names (NULL: all).
--
-- No index orders the timers of one queue by time. For a queue over the cap, the due time is
-- searched among the earliest $5 timers of the log group, and is NULL if it is not among them.
WITH RECURSIVE names AS (
  (SELECT queue, log_group FROM queen.timer WHERE tenant = $1 AND queue > $2 ORDER BY queue LIMIT 1)
  UNION ALL
  SELECT following.* FROM names CROSS JOIN LATERAL (
    SELECT queue, log_group FROM queen.timer WHERE tenant = $1 AND queue > names.queue ORDER BY queue LIMIT 1
  ) AS following
), page AS MATERIALIZED (
  SELECT * FROM names WHERE $4::text[] IS NULL OR queue LIKE ANY ($4::text[]) LIMIT $3
), earliest AS MATERIALIZED (
  SELECT queue, min(due_us) AS due_us FROM (
    SELECT tenant, queue, due_us FROM queen.timer WHERE log_group = (SELECT log_group FROM page LIMIT 1)
    ORDER BY due_us LIMIT $5::bigint
  ) AS timer WHERE tenant = $1 GROUP BY queue
)
SELECT page.queue, least(counted.timers, $5::bigint) AS timers,
       CASE WHEN counted.timers <= $5::bigint THEN counted.due_us
       ELSE (SELECT due_us FROM earliest WHERE queue = page.queue) END AS due_us
FROM page CROSS JOIN LATERAL (
  SELECT count(*) AS timers, min(due_us) AS due_us FROM (
    SELECT due_us FROM queen.timer WHERE tenant = $1 AND queue = page.queue ORDER BY key LIMIT $5::bigint + 1
  ) AS timer
) AS counted
ORDER BY page.queue
