-- Creates the schema and its fingerprint table. CREATE SCHEMA IF NOT EXISTS would require the CREATE
-- privilege on the database even when an operator has already created the schema.
DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'queen') THEN
    CREATE SCHEMA queen;
    COMMENT ON SCHEMA queen IS 'Data of the queen message broker.';
  END IF;
END $$;

CREATE TABLE queen.schema_version (
  version integer PRIMARY KEY,
  fingerprint text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT now()
);

COMMENT ON TABLE queen.schema_version IS 'One row per applied script, with its hash. Do not edit.';
