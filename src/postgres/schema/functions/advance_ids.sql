-- Skips the ids and KV versions that lost commits may have used. Call it after a restore, before
-- any broker starts.
--
-- The new position depends only on the time, so it also increases if an older backup is restored
-- later. It grows by 100,000 per second from 2025, and stops short of the log group's 2^47 ids.
CREATE OR REPLACE FUNCTION queen.advance_ids() RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  elapsed_us bigint := queen.unix_us(clock_timestamp()) - queen.unix_us('2025-01-01 00:00+00');
BEGIN
  UPDATE queen.engine_state
  SET next_id = greatest(next_id, (log_group::bigint << 47) + least(elapsed_us / 10, 15::bigint << 43));
END $$;
