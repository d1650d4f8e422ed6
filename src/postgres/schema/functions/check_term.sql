-- The fence. Every transaction that writes durable data calls this first.
--
-- The shared lock lasts until the commit is visible, including its wait for synchronous standbys.
-- queen.begin_term takes the lock exclusively, so no term can start between this check and that
-- commit. In a volatile function the query takes its snapshot after the lock is granted.
CREATE OR REPLACE FUNCTION queen.check_term(expected bigint) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  -- An assignment is cheaper than PERFORM, which starts an executor.
  locked boolean := pg_advisory_xact_lock_shared(1903519077, queen.log_group()) IS NULL;
BEGIN
  PERFORM FROM queen.term WHERE log_group = queen.log_group() AND number = expected;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'leader term % has ended', expected USING ERRCODE = 'QN001';
  END IF;
END $$;
