-- The fence for a transaction that may write nothing. Such a transaction would not wait for the
-- synchronous standbys, and so would succeed on a primary that has been replaced.
CREATE OR REPLACE FUNCTION queen.confirm_term(expected bigint) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  PERFORM queen.check_term(expected);
  IF current_setting('synchronous_standby_names') <> '' THEN
    -- Writes WAL without locking a row.
    PERFORM pg_logical_emit_message(true, 'queen', ''::text);
  END IF;
END $$;
