-- Engine time, with which stored times must be compared. The leader passes it to its transactions.
-- Elsewhere it is the last checkpoint, which a running leader stores at least once a second.
CREATE OR REPLACE FUNCTION queen.now_us() RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN coalesce(
    nullif(current_setting('queen.engine_us', true), '')::bigint,
    (SELECT engine_us FROM queen.engine_state WHERE log_group = queen.log_group())
  );
END $$;
