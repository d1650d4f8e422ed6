-- Engine time: the leader's last checkpoint plus the time that has passed since. Stored times must
-- be compared with this, because the server's clock may have been set back.
CREATE FUNCTION queen.now_us() RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN engine_us + greatest(queen.unix_us(statement_timestamp()) - database_us, 0)
  FROM queen.engine_state WHERE log_group = queen.log_group();
END $$;
