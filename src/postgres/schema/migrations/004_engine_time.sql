-- Engine time no longer follows the server's clock, which may be wrong.

DROP FUNCTION queen.begin_term(text, bigint);

-- The barrier: starts a term for the elected broker. Returns no row to any other broker.
--
-- Once this has committed, no write of an earlier term can commit, and everything that did is on
-- the synchronous standbys.
CREATE FUNCTION queen.begin_term(candidate text) RETURNS TABLE (term bigint)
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

-- Limits the creation time of each message in a segment to max_us. A message starts with a 4-byte
-- length, 1 byte of flags and that time, all little-endian.
CREATE FUNCTION queen.limit_message_times(segment bytea, max_us bigint) RETURNS bytea
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  -- The copy is fetched from the TOAST table only once.
  bytes bytea := segment || ''::bytea;
  max_bytes bytea := (
    SELECT string_agg(substr(int8send(max_us), n, 1), ''::bytea ORDER BY n DESC) FROM generate_series(1, 8) AS n
  );
  messages bytea[] := '{}';
  message bytea;
  start integer := 0;
BEGIN
  WHILE start < length(bytes) LOOP
    message := substr(bytes, start + 1,
      4 + (SELECT bit_or(get_byte(bytes, start + n) << (8 * n)) FROM generate_series(0, 3) AS n));
    IF (SELECT bit_or(get_byte(message, 5 + n)::bigint << (8 * n)) FROM generate_series(0, 7) AS n) > max_us THEN
      message := overlay(message PLACING max_bytes FROM 6);
    END IF;
    messages := array_append(messages, message);
    start := start + length(message);
  END LOOP;
  RETURN (SELECT string_agg(part, ''::bytea ORDER BY n) FROM unnest(messages) WITH ORDINALITY AS parts (part, n));
END $$;

-- Sets engine time back to the server's clock, and returns by how much. No broker may be running.
--
-- Deadlines move back by the same amount, so they keep their remaining time. Past events that are
-- dated in the future become the present, which preserves their order and never increases an age.
CREATE FUNCTION queen.rewind_time() RETURNS interval
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  now_us bigint := queen.unix_us(clock_timestamp());
  ahead record;
  largest_us bigint := 0;
BEGIN
  PERFORM FROM queen.broker JOIN pg_stat_activity AS activity ON activity.pid = broker.backend_pid
  WHERE broker.server_started_at = pg_postmaster_start_time() AND activity.datname = current_database();
  IF FOUND THEN
    RAISE EXCEPTION 'a broker is running; stop all brokers before you rewind engine time';
  END IF;

  FOR ahead IN SELECT log_group, engine_us - now_us AS us FROM queen.engine_state WHERE engine_us > now_us LOOP
    largest_us := greatest(largest_us, ahead.us);
    -- Fences a leader that has only lost its heartbeat connection.
    UPDATE queen.term SET number = number + 1 WHERE log_group = ahead.log_group;
    UPDATE queen.engine_state SET engine_us = now_us, database_us = now_us WHERE log_group = ahead.log_group;
    UPDATE queen.kv SET expires_us = expires_us - ahead.us WHERE log_group = ahead.log_group AND expires_us > now_us;
    UPDATE queen.timer SET deliver_us = deliver_us - ahead.us, due_us = due_us - ahead.us
    WHERE log_group = ahead.log_group AND due_us > now_us;
    UPDATE queen.expiry_check SET due_us = due_us - ahead.us WHERE log_group = ahead.log_group AND due_us > now_us;
    UPDATE queen.durable_cursor SET
      lease_until_us = greatest(lease_until_us - ahead.us, 0),
      held_until_us = greatest(held_until_us - ahead.us, 0)
    FROM queen.durable_partition AS part JOIN queen.durable_queue AS owner ON owner.id = part.queue_id
    WHERE part.id = partition_id AND owner.log_group = ahead.log_group
      AND greatest(lease_until_us, held_until_us) > now_us;
  END LOOP;

  UPDATE queen.durable_segment SET created_us = now_us, payload = queen.limit_message_times(payload, now_us)
  WHERE created_us > now_us;
  UPDATE queen.dead_letter SET
    failed_us = now_us,
    expired_us = CASE WHEN expired_us > now_us THEN now_us ELSE expired_us END,
    record = queen.limit_message_times(dead_letter.record, now_us)
  WHERE failed_us > now_us;
  UPDATE queen.durable_queue SET options = jsonb_set(options, '{expiry_cutoff}', (
    SELECT jsonb_object_agg(key, least(value::bigint, now_us)) FROM jsonb_each_text(options->'expiry_cutoff')
  )) WHERE (options->'expiry_cutoff'->>'at_us')::bigint > now_us;
  UPDATE queen.durable_queue SET created_us = now_us WHERE created_us > now_us;
  UPDATE queen.durable_partition SET created_us = now_us WHERE created_us > now_us;
  UPDATE queen.durable_group SET created_us = now_us WHERE created_us > now_us;
  UPDATE queen.durable_cursor SET settled_us = now_us WHERE settled_us > now_us;
  UPDATE queen.durable_discovery SET since_us = now_us WHERE since_us > now_us;
  UPDATE queen.trace SET created_us = now_us WHERE created_us > now_us;
  UPDATE queen.kv SET updated_us = now_us WHERE updated_us > now_us;
  UPDATE queen.timer SET created_us = least(created_us, now_us), updated_us = now_us WHERE updated_us > now_us;
  UPDATE queen.stream_state SET updated_us = now_us WHERE updated_us > now_us;
  RETURN largest_us * interval '1 microsecond';
END $$;

COMMENT ON COLUMN queen.engine_state.engine_us IS
  'Engine time at the last checkpoint, when the clock of the server showed database_us.';
