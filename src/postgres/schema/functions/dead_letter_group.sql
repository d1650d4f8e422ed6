-- Returns whether a dead letter is that of a consumer group, and whether that group has been deleted.
--
-- Timers and spooled messages have no offset and no group. A message that expires in a queue without
-- groups gets the name of the default group, so an expiry that precedes all groups has none either.
CREATE OR REPLACE FUNCTION queen.dead_letter_group(
  queue_tenant uuid, queue_name text, group_name text, message_offset bigint, reason text, failed_us bigint
) RETURNS TABLE (has_group boolean, is_orphaned boolean) LANGUAGE sql STABLE AS $$
  SELECT has_group, has_group AND NOT EXISTS (
    SELECT FROM queen.durable_group WHERE tenant = queue_tenant AND queue = queue_name AND name = group_name OFFSET 0
  )
  FROM (
    SELECT message_offset >= 0 AND (group_name <> '__QUEUE_MODE__' OR reason <> 'expired' OR EXISTS (
      SELECT FROM queen.durable_group WHERE tenant = queue_tenant AND queue = queue_name AND created_us <= failed_us OFFSET 0
    )) AS has_group OFFSET 0
  ) AS letter
$$;
