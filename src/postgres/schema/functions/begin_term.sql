-- The barrier: starts a term for the elected broker. Returns no row to any other broker.
--
-- Once this has committed, no write of an earlier term can commit, and everything that did is on
-- the synchronous standbys.
CREATE OR REPLACE FUNCTION queen.begin_term(candidate text) RETURNS TABLE (term bigint)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  attempts integer := 0;
  locked boolean;
BEGIN
  LOOP
    locked := pg_try_advisory_xact_lock(1903519077, queen.log_group());
    PERFORM FROM queen.leader WHERE log_group = queen.log_group() AND broker = candidate;
    IF NOT FOUND THEN
      RETURN;
    END IF;
    EXIT WHEN locked;
    -- Short writes may finish. Other holders are frozen, abandoned or waiting for a standby.
    attempts := attempts + 1;
    IF attempts > 20 THEN
      PERFORM pg_terminate_backend(pid) FROM pg_locks
      WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (1903519077, queen.log_group(), 2) AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
    END IF;
    PERFORM pg_sleep(0.005);
  END LOOP;

  -- Using the time keeps terms distinct between a replaced primary and its successor.
  UPDATE queen.term SET number = greatest(number + 1, queen.unix_us(clock_timestamp()))
  WHERE log_group = queen.log_group()
  RETURNING number INTO term;
  RETURN NEXT;
END $$;
