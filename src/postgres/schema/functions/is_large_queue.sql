-- Only brokers up to 0.6.0 call this. queen.sampled_queues has replaced it.
CREATE OR REPLACE FUNCTION queen.is_large_queue(target_queue bigint, queue_tenant uuid, queue_name text) RETURNS boolean
LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM queen.durable_partition WHERE queue_id = target_queue
    OFFSET 100000 / (2 + (SELECT count(*) FROM queen.durable_group WHERE tenant = queue_tenant AND queue = queue_name))
  )
$$;
