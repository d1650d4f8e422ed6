-- Returns those of the queues that have too many partitions and cursors to be examined during a
-- request. Each partition costs two segment lookups and one cursor per group.
--
-- A queue that costs over 100,000 is always returned. The others are examined cheapest first, until
-- their total exceeds total_cost_max, unless that is NULL. Reads at most 50,001 partitions per queue.
CREATE OR REPLACE FUNCTION queen.sampled_queues(queue_ids bigint[], total_cost_max bigint) RETURNS SETOF bigint
LANGUAGE sql STABLE AS $$
  WITH costs AS MATERIALIZED (
    SELECT id, name,
      (2 + (SELECT count(*) FROM queen.durable_group WHERE tenant = stored.tenant AND queue = stored.name))
      * (SELECT count(*) FROM (SELECT FROM queen.durable_partition WHERE queue_id = stored.id LIMIT 50001) AS part) AS cost
    FROM queen.durable_queue AS stored WHERE id = ANY (queue_ids)
  )
  SELECT id FROM (SELECT id, cost, sum(cost) OVER (ORDER BY cost, name) AS total_cost FROM costs) AS ranked
  WHERE cost > 100000 OR total_cost > total_cost_max
$$;
