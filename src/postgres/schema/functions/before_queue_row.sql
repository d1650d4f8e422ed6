-- Row trigger on ephemeral_queue: stamps the revision, and leaves a tombstone if the key changes.
CREATE OR REPLACE FUNCTION queen.before_queue_row() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  NEW.revision := queen.advance_revision();
  NEW.changed_at := now();
  IF TG_OP = 'UPDATE' AND (NEW.tenant <> OLD.tenant OR NEW.queue <> OLD.queue) THEN
    INSERT INTO queen.ephemeral_queue_removed AS removed
    VALUES (OLD.tenant, OLD.queue, NEW.revision, now())
    ON CONFLICT (tenant, queue) DO UPDATE
    SET revision = excluded.revision, removed_at = excluded.removed_at;
  END IF;
  RETURN NEW;
END $$;
