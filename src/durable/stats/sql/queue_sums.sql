-- Adds up `stats`, the result of queue_stats.sql: per queue if $19 is true, otherwise per value of the
-- column that $16 names, or else in one row. A large queue gets a row of its own, for its sample.
SELECT CASE WHEN $19::boolean THEN name WHEN $16::text = 'namespace' THEN namespace
            WHEN $16::text = 'task' THEN task ELSE '' END AS key,
       CASE WHEN is_large THEN id END AS large_queue_id,
       count(*) AS queues, max(name) AS last_name, min(now_us) AS now_us,
       sum(partitions)::bigint AS partitions, sum(leases)::bigint AS leases,
       sum(stored)::bigint AS stored, sum(pending)::bigint AS pending, sum(purged)::bigint AS purged,
       sum(processing)::bigint AS processing, sum(failed)::bigint AS failed,
       sum(dead_letters)::bigint AS dead_letters, sum(partitions_pending)::bigint AS partitions_pending,
       sum(lag_sum_us)::float8 AS time_sum, max(lag_max_us) AS time_max,
       min(lag_min_us) FILTER (WHERE partitions_pending > 0) AS time_min,
       array_agg(lag_sum_us::float8 / partitions_pending) FILTER (WHERE partitions_pending > 0) AS time_means,
       sum(pending)::float8 AS offset_sum, max(pending_max) AS offset_max,
       min(pending_min) FILTER (WHERE partitions_pending > 0) AS offset_min,
       array_agg(pending::float8 / partitions_pending) FILTER (WHERE partitions_pending > 0) AS offset_means,
       bool_or(is_over_limit) AS is_over_limit
FROM stats GROUP BY 1, 2
