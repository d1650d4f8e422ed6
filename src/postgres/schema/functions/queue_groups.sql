-- Returns the groups of a queue.
CREATE OR REPLACE FUNCTION queen.queue_groups(queue_tenant uuid, queue_name text)
RETURNS TABLE (id bigint, name text) LANGUAGE sql STABLE AS $$
  SELECT id, name FROM queen.durable_group WHERE tenant = queue_tenant AND queue = queue_name
$$;
