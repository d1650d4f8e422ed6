-- CREATE SCHEMA IF NOT EXISTS would require the CREATE privilege on the database even when an
-- operator has already created the schema.
DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'queen') THEN
    CREATE SCHEMA queen;
    COMMENT ON SCHEMA queen IS 'Data of the queen message broker.';
  END IF;
END $$;
