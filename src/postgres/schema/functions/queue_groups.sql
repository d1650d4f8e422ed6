-- Returns the groups for which a queue keeps its messages. One that has yet to join it has the id 0,
-- which has no cursors.
CREATE OR REPLACE FUNCTION queen.queue_groups(queue_tenant uuid, queue_name text)
RETURNS TABLE (id bigint, name text) LANGUAGE sql STABLE AS $$
  SELECT joined.id, joined.name FROM queen.durable_group AS joined
  WHERE joined.tenant = queue_tenant AND joined.queue = queue_name
  UNION ALL
  SELECT 0, absent.name FROM queen.absent_groups(queue_tenant, queue_name) AS absent
$$;
