-- Returns each partition with its queue, one row per consumer group (NULL if there is none). Other
-- tenants' partitions are omitted. Only a partition's first row has the large columns.
-- $1 tenant, $2 partition ids
SELECT part.id AS partition_id, part.name AS partition, queue.name, queue.namespace, queue.task,
       CASE WHEN row_number() OVER by_group = 1 THEN queue.options::text END AS options,
       queen.now_us() AS now_us, part.expired_before, part.purged_before,
       CASE WHEN row_number() OVER by_group = 1 THEN part.expired END AS expired,
       grp.id AS group_id, grp.name AS group_name, coalesce(cursor.committed, 0) AS committed,
       coalesce(cursor.batch_end, 0) AS batch_end, coalesce(cursor.retries, 0) AS retries,
       coalesce(cursor.settled_us, 0) AS settled_us,
       CASE WHEN cursor.lease_id IS NOT NULL THEN cursor.lease_until_us ELSE 0 END AS lease_until_us
FROM unnest($2::bigint[]) AS requested (id)
CROSS JOIN LATERAL (
  SELECT stored.* FROM queen.durable_partition AS stored WHERE stored.id = requested.id OFFSET 0
) AS part
CROSS JOIN LATERAL (
  SELECT stored.* FROM queen.durable_queue AS stored WHERE stored.id = part.queue_id OFFSET 0
) AS queue
LEFT JOIN LATERAL (
  SELECT stored.id, stored.name FROM queen.durable_group AS stored
  WHERE stored.tenant = $1::uuid AND stored.queue = queue.name OFFSET 0
) AS grp ON true
LEFT JOIN LATERAL (
  SELECT cur.* FROM queen.durable_cursor AS cur
  WHERE cur.group_id = grp.id AND cur.partition_id = part.id OFFSET 0
) AS cursor ON true
WHERE queue.tenant = $1::uuid
WINDOW by_group AS (PARTITION BY part.id ORDER BY grp.name)
ORDER BY part.id, grp.name
