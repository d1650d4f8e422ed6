-- Trigger on ephemeral_queue: TRUNCATE leaves no tombstones, so force brokers to reload the
-- catalog.
CREATE OR REPLACE FUNCTION queen.after_queue_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  UPDATE queen.revision SET purged = queen.advance_revision();
  RETURN NULL;
END $$;
