-- Returns the groups that pop by a queue's namespace or task, but have yet to join it, which they do at
-- their next pop. Until then, each counts as a group without cursors, and so is at the oldest message.
CREATE OR REPLACE FUNCTION queen.absent_groups(queue_tenant uuid, queue_name text)
RETURNS TABLE (name text, created_us bigint) LANGUAGE sql STABLE AS $$
  SELECT discovery.group_name, min(greatest(discovery.since_us, owner.created_us))
  FROM queen.durable_queue AS owner
  CROSS JOIN LATERAL (
    SELECT group_name, since_us, excepted, patterns FROM queen.durable_discovery
    WHERE tenant = queue_tenant AND namespace = ANY (ARRAY['', owner.namespace]) AND task = ANY (ARRAY['', owner.task])
    OFFSET 0
  ) AS discovery
  WHERE owner.tenant = queue_tenant AND owner.name = queue_name AND owner.id <> ALL (discovery.excepted)
    AND (discovery.patterns IS NULL OR owner.name LIKE ANY (discovery.patterns))
    AND NOT EXISTS (
      SELECT FROM queen.durable_group AS joined
      WHERE joined.tenant = queue_tenant AND joined.queue = queue_name AND joined.name = discovery.group_name OFFSET 0
    )
  GROUP BY discovery.group_name
$$;
