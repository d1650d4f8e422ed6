-- Returns the number of log groups. The first call creates the requested number.
CREATE OR REPLACE FUNCTION queen.init_log_groups(requested integer) RETURNS integer
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM queen.log_groups) THEN
    INSERT INTO queen.log_groups (count) VALUES (requested) ON CONFLICT DO NOTHING;
    IF FOUND THEN
      INSERT INTO queen.leader (log_group) SELECT generate_series(1, requested - 1);
      INSERT INTO queen.term (log_group) SELECT generate_series(1, requested - 1);
      INSERT INTO queen.engine_state (log_group, next_id)
      SELECT n, (n::bigint << 47) + 1 FROM generate_series(1, requested - 1) AS n;
    END IF;
  END IF;
  RETURN (SELECT count FROM queen.log_groups);
END $$;
