-- The queues that have a timer more than a second late, latest first. A timer that failed is due again
-- within a minute, so the scan covers that too. It examines the first 10,000 timers.
WITH clock AS MATERIALIZED (
  SELECT queen.now_us() AS now_us
), due AS MATERIALIZED (
  SELECT tenant, queue, (SELECT now_us FROM clock) - greatest(deliver_us, created_us) AS late_us
  FROM queen.timer
  WHERE log_group = queen.log_group() AND due_us <= (SELECT now_us FROM clock) + 60000000
  ORDER BY due_us LIMIT 10000
)
SELECT tenant, queue, max(late_us) AS late_us FROM due WHERE late_us > 1000000
GROUP BY tenant, queue ORDER BY 3 DESC
