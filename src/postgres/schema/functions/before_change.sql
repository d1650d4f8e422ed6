-- Statement trigger on the catalog tables: takes the revision lock before any row is locked.
CREATE OR REPLACE FUNCTION queen.before_change() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM queen.advance_revision();
  RETURN NULL;
END $$;
