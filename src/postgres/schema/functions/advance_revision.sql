-- Locks and increments the catalog revision, once per transaction, and returns it.
--
-- This function and the catalog triggers are SECURITY DEFINER, so an operator needs privileges only
-- on the table being edited.
CREATE OR REPLACE FUNCTION queen.advance_revision() RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  current_revision bigint := nullif(current_setting('queen.revision_of_transaction', true), '');
BEGIN
  IF current_revision IS NULL THEN
    UPDATE queen.revision SET revision = revision + 1 RETURNING revision INTO STRICT current_revision;
    PERFORM set_config('queen.revision_of_transaction', current_revision::text, true);
  END IF;
  RETURN current_revision;
END $$;

REVOKE ALL ON FUNCTION queen.advance_revision() FROM PUBLIC;
