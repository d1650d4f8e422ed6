-- Trigger on ephemeral_queue: leaves tombstones so that brokers see the deletions.
CREATE OR REPLACE FUNCTION queen.after_queue_delete() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  INSERT INTO queen.ephemeral_queue_removed
  SELECT tenant, queue, queen.advance_revision(), now() FROM deleted_rows
  ON CONFLICT (tenant, queue) DO UPDATE
  SET revision = excluded.revision, removed_at = excluded.removed_at;
  RETURN NULL;
END $$;
