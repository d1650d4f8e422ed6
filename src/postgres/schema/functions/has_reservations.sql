-- Returns whether a queue has reserved messages. Call it once per queue, for queen.backlog.
CREATE OR REPLACE FUNCTION queen.has_reservations(target_queue bigint) RETURNS boolean
LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (SELECT FROM queen.durable_reservation WHERE queue_id = target_queue);
END $$;
