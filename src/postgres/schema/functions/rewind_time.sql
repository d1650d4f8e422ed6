-- Sets engine time back to the server's clock, and returns by how much. No broker may be running.
--
-- Deadlines move back by the same amount, so they keep their remaining time. Past events that are
-- dated in the future become the present, which preserves their order and never increases an age.
CREATE OR REPLACE FUNCTION queen.rewind_time() RETURNS interval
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

  UPDATE queen.durable_segment SET
    created_us = least(created_us, now_us),
    stored_us = CASE WHEN stored_us IS NOT NULL THEN now_us END,
    payload = queen.limit_message_times(payload, now_us)
  WHERE greatest(created_us, stored_us) > now_us;
  UPDATE queen.durable_purge SET kept_us = now_us WHERE kept_us > now_us;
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
  UPDATE queen.durable_cursor SET
    settled_us = least(settled_us, now_us), delivered_us = least(delivered_us, now_us), acked_us = least(acked_us, now_us)
  WHERE greatest(settled_us, delivered_us, acked_us) > now_us;
  UPDATE queen.durable_discovery SET since_us = now_us WHERE since_us > now_us;
  UPDATE queen.trace SET created_us = now_us WHERE created_us > now_us;
  UPDATE queen.kv SET updated_us = now_us WHERE updated_us > now_us;
  UPDATE queen.timer SET created_us = least(created_us, now_us), updated_us = now_us WHERE updated_us > now_us;
  UPDATE queen.stream_state SET updated_us = now_us WHERE updated_us > now_us;
  RETURN largest_us * interval '1 microsecond';
END $$;
