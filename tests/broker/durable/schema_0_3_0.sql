-- The schema that release 0.3.0 creates. Do not change it.
SET check_function_bodies = off;
DO $$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = 'queen') THEN
    CREATE SCHEMA queen;
    COMMENT ON SCHEMA queen IS 'Data of the queen message broker.';
  END IF;
END $$;
CREATE FUNCTION queen.advance_ids() RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  elapsed_us bigint := queen.unix_us(clock_timestamp()) - queen.unix_us('2025-01-01 00:00+00');
BEGIN
  UPDATE queen.engine_state
  SET next_id = greatest(next_id, (log_group::bigint << 47) + least(elapsed_us / 10, 15::bigint << 43));
END $$;
CREATE FUNCTION queen.advance_revision() RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  current_revision bigint := nullif(current_setting('queen.revision_of_transaction', true), '');
BEGIN
  IF current_revision IS NULL THEN
    UPDATE queen.revision SET revision = revision + 1 RETURNING revision INTO STRICT current_revision;
    PERFORM set_config('queen.revision_of_transaction', current_revision::text, true);
  END IF;
  RETURN current_revision;
END $$;
REVOKE ALL ON FUNCTION queen.advance_revision() FROM PUBLIC;
CREATE FUNCTION queen.after_queue_delete() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  INSERT INTO queen.ephemeral_queue_removed
  SELECT tenant, queue, queen.advance_revision(), now() FROM deleted_rows
  ON CONFLICT (tenant, queue) DO UPDATE
  SET revision = excluded.revision, removed_at = excluded.removed_at;
  RETURN NULL;
END $$;
CREATE FUNCTION queen.after_queue_truncate() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  UPDATE queen.revision SET purged = queen.advance_revision();
  RETURN NULL;
END $$;
CREATE FUNCTION queen.apply_retention(
  INOUT at_queue bigint, INOUT at_partition text, rows_max integer, partitions_max integer,
  queue_ids bigint[] DEFAULT NULL,
  OUT removed integer, OUT is_over boolean, OUT partition_ids bigint[], OUT offsets bigint[],
  OUT due_queues bigint[], OUT due_us bigint[]
)
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  now_us bigint := queen.now_us();
  queue_row record;
  partition_row record;
  last_base bigint;
  consumed bigint;
  next_queue bigint;
  oldest_row record;
  boundary record;
  deleted integer;
  scanned integer := 0;
BEGIN
  removed := 0;
  is_over := false;
  partition_ids := '{}';
  offsets := '{}';
  due_queues := '{}';
  due_us := '{}';
  <<scan>>
  LOOP
    next_queue := CASE WHEN queue_ids IS NULL THEN at_queue
                  ELSE (SELECT min(id) FROM unnest(queue_ids) AS id WHERE id >= at_queue) END;
    SELECT id, tenant, name, greatest(queen.retention_age_us(options),
             1000000 * coalesce((options->>'dedup_window_s')::bigint, 3600)) AS age_us
    INTO queue_row FROM queen.durable_queue
    WHERE log_group = queen.log_group() AND id >= next_queue AND queen.retention_age_us(options) IS NOT NULL
    ORDER BY id LIMIT 1;
    IF NOT FOUND THEN
      is_over := true;
      at_queue := 0;
      at_partition := '';
      EXIT scan;
    END IF;
    IF queue_row.id <> at_queue THEN
      at_queue := queue_row.id;
      at_partition := '';
    END IF;
    CONTINUE WHEN queue_row.id <> ALL (queue_ids);
    scanned := scanned + 1;
    FOR partition_row IN
      SELECT id, name, expired_before FROM queen.durable_partition WHERE queue_id = at_queue AND name > at_partition
      ORDER BY queue_id, name LIMIT greatest(partitions_max - scanned, 1)
    LOOP
      scanned := scanned + 1;
      SELECT base_offset INTO last_base FROM queen.durable_segment
      WHERE partition_id = partition_row.id ORDER BY base_offset DESC LIMIT 1;
      SELECT min(coalesce((
        SELECT cursor_row.committed FROM queen.durable_cursor AS cursor_row
        WHERE cursor_row.group_id = group_row.id AND cursor_row.partition_id = partition_row.id
      ), 0)) INTO consumed
      FROM queen.durable_group AS group_row
      WHERE group_row.tenant = queue_row.tenant AND group_row.queue = queue_row.name;
      consumed := coalesce(consumed, partition_row.expired_before, 0);
      LOOP
        SELECT base_offset + count AS next_offset, created_us + queue_row.age_us AS due_us
        INTO oldest_row FROM queen.durable_segment
        WHERE partition_id = partition_row.id AND base_offset < last_base ORDER BY base_offset LIMIT 1;
        EXIT WHEN NOT FOUND OR oldest_row.next_offset > consumed;
        IF oldest_row.due_us >= now_us THEN
          IF due_queues[cardinality(due_queues)] IS DISTINCT FROM at_queue THEN
            due_queues := due_queues || at_queue;
          END IF;
          due_us[cardinality(due_queues)] := least(due_us[cardinality(due_queues)], oldest_row.due_us);
          EXIT;
        END IF;
        SELECT oldest.base_offset, oldest.base_offset + oldest.count AS next_offset INTO boundary
        FROM (
          SELECT base_offset, count, created_us FROM queen.durable_segment
          WHERE partition_id = partition_row.id AND base_offset < last_base
          ORDER BY base_offset LIMIT rows_max - removed
        ) AS oldest
        WHERE oldest.created_us < now_us - queue_row.age_us AND oldest.base_offset + oldest.count <= consumed
        ORDER BY oldest.base_offset DESC LIMIT 1;
        EXIT WHEN NOT FOUND;
        DELETE FROM queen.durable_segment WHERE partition_id = partition_row.id AND base_offset <= boundary.base_offset;
        GET DIAGNOSTICS deleted = ROW_COUNT;
        removed := removed + deleted;
        partition_ids := partition_ids || partition_row.id;
        offsets := offsets || boundary.next_offset;
        EXIT scan WHEN removed >= rows_max;
      END LOOP;
      at_partition := partition_row.name;
    END LOOP;
    EXIT scan WHEN scanned >= partitions_max;
    at_queue := at_queue + 1;
    at_partition := '';
  END LOOP;
END $$;
CREATE FUNCTION queen.before_change() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  PERFORM queen.advance_revision();
  RETURN NULL;
END $$;
CREATE FUNCTION queen.before_queue_row() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  NEW.revision := queen.advance_revision();
  NEW.changed_at := now();
  IF TG_OP = 'UPDATE' AND (NEW.tenant <> OLD.tenant OR NEW.queue <> OLD.queue) THEN
    INSERT INTO queen.ephemeral_queue_removed AS removed
    VALUES (OLD.tenant, OLD.queue, NEW.revision, now())
    ON CONFLICT (tenant, queue) DO UPDATE
    SET revision = excluded.revision, removed_at = excluded.removed_at;
  END IF;
  RETURN NEW;
END $$;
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
    attempts := attempts + 1;
    IF attempts > 20 THEN
      PERFORM pg_terminate_backend(pid) FROM pg_locks
      WHERE locktype = 'advisory' AND (classid, objid, objsubid) = (1903519077, queen.log_group(), 2) AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
    END IF;
    PERFORM pg_sleep(0.005);
  END LOOP;
  UPDATE queen.term SET number = greatest(number + 1, queen.unix_us(clock_timestamp()))
  WHERE log_group = queen.log_group()
  RETURNING number INTO term;
  RETURN NEXT;
END $$;
CREATE FUNCTION queen.check_term(expected bigint) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  locked boolean := pg_advisory_xact_lock_shared(1903519077, queen.log_group()) IS NULL;
BEGIN
  PERFORM FROM queen.term WHERE log_group = queen.log_group() AND number = expected;
  IF NOT FOUND THEN
    RAISE EXCEPTION 'leader term % has ended', expected USING ERRCODE = 'QN001';
  END IF;
END $$;
CREATE FUNCTION queen.confirm_term(expected bigint) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  PERFORM queen.check_term(expected);
  IF current_setting('synchronous_standby_names') <> '' THEN
    PERFORM pg_logical_emit_message(true, 'queen', ''::text);
  END IF;
END $$;
CREATE FUNCTION queen.count_live(positions bigint[], holes bigint[], start bigint, next_offset bigint)
RETURNS bigint LANGUAGE sql IMMUTABLE AS $$
  SELECT greatest(next_offset - start - coalesce(holes[width_bucket(start, positions)], 0), 0)
$$;
CREATE FUNCTION queen.durable_offset_at(target_partition bigint, since_us bigint) RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
  low bigint;
  high bigint;
  middle bigint;
  probe record;
  position integer := 0;
  message_us bigint;
BEGIN
  SELECT base_offset, count, created_us INTO probe FROM queen.durable_segment
  WHERE partition_id = target_partition ORDER BY base_offset DESC LIMIT 1;
  IF NOT FOUND THEN
    RETURN 0;
  ELSIF probe.created_us < since_us THEN
    RETURN probe.base_offset + probe.count;
  END IF;
  high := probe.base_offset;
  SELECT base_offset INTO STRICT low FROM queen.durable_segment
  WHERE partition_id = target_partition ORDER BY base_offset LIMIT 1;
  WHILE low < high LOOP
    middle := low + (high - low) / 2;
    SELECT base_offset, count, created_us INTO STRICT probe FROM queen.durable_segment
    WHERE partition_id = target_partition AND base_offset <= middle ORDER BY base_offset DESC LIMIT 1;
    IF probe.created_us >= since_us THEN
      high := probe.base_offset;
    ELSE
      low := greatest(probe.base_offset + probe.count, middle + 1);
    END IF;
  END LOOP;
  SELECT base_offset, count, payload INTO STRICT probe FROM queen.durable_segment
  WHERE partition_id = target_partition AND base_offset = high;
  FOR record_index IN 0 .. probe.count - 2 LOOP
    EXIT WHEN position + 13 > octet_length(probe.payload);
    message_us := 0;
    FOR byte_index IN REVERSE 12 .. 5 LOOP
      message_us := message_us << 8 | get_byte(probe.payload, position + byte_index);
    END LOOP;
    IF message_us >= since_us THEN
      RETURN high + record_index;
    END IF;
    position := position + 4 + get_byte(probe.payload, position) + (get_byte(probe.payload, position + 1) << 8)
      + (get_byte(probe.payload, position + 2) << 16) + (get_byte(probe.payload, position + 3) << 24);
  END LOOP;
  RETURN high + probe.count - 1;
END $$;
CREATE FUNCTION queen.find_idle_partitions(
  INOUT at_queue bigint, INOUT at_partition text, idle_us bigint, rows_max integer, partitions_max integer,
  OUT partition_ids bigint[], OUT offsets bigint[], OUT is_over boolean
)
LANGUAGE plpgsql STABLE AS $$
DECLARE
  now_us bigint := queen.now_us();
  queue_row record;
  partition_row record;
  groups bigint;
  scanned integer := 0;
  cost bigint := 0;
BEGIN
  partition_ids := '{}';
  offsets := '{}';
  is_over := false;
  <<scan>>
  LOOP
    SELECT id, tenant, name,
           now_us - greatest(idle_us, queen.retention_age_us(options),
             1000000 * coalesce((options->>'dedup_window_s')::bigint, 3600)) AS since_us
    INTO queue_row FROM queen.durable_queue
    WHERE log_group = queen.log_group() AND id >= at_queue AND queen.retention_age_us(options) IS NOT NULL
    ORDER BY id LIMIT 1;
    IF NOT FOUND THEN
      is_over := true;
      at_queue := 0;
      at_partition := '';
      EXIT scan;
    END IF;
    IF queue_row.id <> at_queue THEN
      at_queue := queue_row.id;
      at_partition := '';
    END IF;
    scanned := scanned + 1;
    SELECT count(*) INTO groups FROM queen.durable_group
    WHERE tenant = queue_row.tenant AND queue = queue_row.name;
    FOR partition_row IN
      SELECT id, name, expired_before FROM queen.durable_partition WHERE queue_id = at_queue AND name > at_partition
      ORDER BY queue_id, name LIMIT greatest(partitions_max - scanned, 1)
    LOOP
      scanned := scanned + 1;
      IF queen.is_partition_idle(partition_row.id, queue_row.tenant, queue_row.name, partition_row.expired_before, queue_row.since_us) THEN
        cost := cost + 2 + groups;
        EXIT scan WHEN cost > rows_max AND cardinality(partition_ids) > 0;
        partition_ids := partition_ids || partition_row.id;
        offsets := offsets || (
          SELECT base_offset + count FROM queen.durable_segment
          WHERE partition_id = partition_row.id ORDER BY base_offset DESC LIMIT 1
        );
      END IF;
      at_partition := partition_row.name;
    END LOOP;
    EXIT scan WHEN scanned >= partitions_max;
    at_queue := at_queue + 1;
    at_partition := '';
  END LOOP;
END $$;
CREATE FUNCTION queen.init_log_groups(requested integer) RETURNS integer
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
CREATE FUNCTION queen.is_large_queue(target_queue bigint, queue_tenant uuid, queue_name text) RETURNS boolean
LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM queen.durable_partition WHERE queue_id = target_queue
    OFFSET 100000 / (2 + (SELECT count(*) FROM queen.durable_group WHERE tenant = queue_tenant AND queue = queue_name))
  )
$$;
CREATE FUNCTION queen.is_partition_idle(
  target_partition bigint, queue_tenant uuid, queue_name text, expired_before bigint, since_us bigint
) RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  newest record;
  consumers record;
BEGIN
  SELECT base_offset, base_offset + count AS next_offset, created_us INTO newest FROM queen.durable_segment
  WHERE partition_id = target_partition ORDER BY base_offset DESC LIMIT 1;
  IF NOT FOUND OR newest.created_us >= since_us THEN
    RETURN false;
  END IF;
  IF EXISTS (
    SELECT FROM queen.durable_segment
    WHERE partition_id = target_partition AND base_offset < newest.base_offset
  ) OR EXISTS (
    SELECT FROM queen.dead_letter WHERE partition_id = target_partition
  ) OR EXISTS (
    SELECT FROM queen.trace WHERE partition_id = target_partition
  ) OR EXISTS (
    SELECT FROM queen.stream_state WHERE partition_id = target_partition AND query_id <> 0
  ) THEN
    RETURN false;
  END IF;
  SELECT count(*) AS number, bool_and(coalesce((
    SELECT cursor_row.committed >= newest.next_offset AND cursor_row.settled_us < since_us
    FROM queen.durable_cursor AS cursor_row
    WHERE cursor_row.group_id = group_row.id AND cursor_row.partition_id = target_partition
  ), false)) AS are_done
  INTO consumers FROM queen.durable_group AS group_row
  WHERE group_row.tenant = queue_tenant AND group_row.queue = queue_name;
  RETURN CASE consumers.number
    WHEN 0 THEN coalesce(newest.next_offset <= expired_before, false) ELSE consumers.are_done
  END;
END $$;
CREATE FUNCTION queen.limit_message_times(segment bytea, max_us bigint) RETURNS bytea
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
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
CREATE FUNCTION queen.log_group() RETURNS integer
LANGUAGE sql STABLE AS $$
  SELECT coalesce(nullif(current_setting('queen.log_group', true), '')::integer, 0)
$$;
CREATE FUNCTION queen.matching_dead_letters(
  target_tenant uuid, target_queue text, target_group text, target_partition text,
  from_us bigint, to_us bigint, rows_max integer
) RETURNS SETOF bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
  target_queue_id bigint;
  returned integer;
BEGIN
  FOR target_queue_id IN
    SELECT owner.id FROM (
      SELECT id FROM queen.dead_letter_owner WHERE target_queue IS NULL AND tenant = target_tenant
      UNION ALL
      SELECT id FROM queen.dead_letter_owner WHERE tenant = target_tenant AND name = target_queue
    ) AS owner
    CROSS JOIN LATERAL (
      SELECT letter.id FROM queen.dead_letter AS letter
      WHERE letter.queue_id BETWEEN owner.id AND owner.id
      ORDER BY letter.queue_id, letter.id LIMIT 1
    ) AS oldest
    ORDER BY oldest.id
  LOOP
    RETURN QUERY
    SELECT letter.id FROM queen.dead_letter AS letter
    WHERE letter.queue_id BETWEEN target_queue_id AND target_queue_id
      AND (target_group IS NULL OR letter.group_name = target_group)
      AND (from_us IS NULL OR letter.failed_us >= from_us)
      AND (to_us IS NULL OR letter.failed_us <= to_us)
      AND (target_partition IS NULL OR EXISTS (
        SELECT FROM queen.durable_partition AS partition_row
        WHERE partition_row.id = letter.partition_id AND partition_row.name = target_partition
        OFFSET 0
      ))
    ORDER BY letter.queue_id, letter.id LIMIT rows_max;
    GET DIAGNOSTICS returned = ROW_COUNT;
    rows_max := rows_max - returned;
    EXIT WHEN rows_max <= 0;
  END LOOP;
END $$;
CREATE FUNCTION queen.now_us() RETURNS bigint
LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN coalesce(
    nullif(current_setting('queen.engine_us', true), '')::bigint,
    (SELECT engine_us FROM queen.engine_state WHERE log_group = queen.log_group())
  );
END $$;
CREATE FUNCTION queen.retention_age_us(options jsonb) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
  SELECT 1000000 * least(
    CASE WHEN (options->>'retention_enabled')::boolean THEN nullif((options->>'retention_s')::bigint, 0) END,
    CASE WHEN (options->>'retention_enabled')::boolean THEN
      nullif((options->>'completed_retention_s')::bigint, 0)
    END,
    nullif((options->>'max_wait_s')::bigint, 0)
  )
$$;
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
CREATE FUNCTION queen.sweep_leftovers(rows_max integer) RETURNS integer
LANGUAGE plpgsql AS $$
DECLARE
  leftover record;
  removed integer;
  total integer := 0;
  has_added boolean := false;
BEGIN
  FOR leftover IN
    SELECT kind, id FROM queen.durable_leftover WHERE log_group = queen.log_group()
    ORDER BY kind, id LIMIT rows_max FOR UPDATE SKIP LOCKED
  LOOP
    EXIT WHEN total >= rows_max;
    CASE leftover.kind
    WHEN 'check' THEN
      DELETE FROM queen.expiry_check WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.expiry_check WHERE queue_id = leftover.id AND queue_id <> 0
        ORDER BY queue_id, due_us LIMIT rows_max - total FOR UPDATE SKIP LOCKED
      ));
    WHEN 'group' THEN
      DELETE FROM queen.durable_cursor WHERE group_id = leftover.id AND partition_id <= (
        SELECT max(chunk.partition_id) FROM (
          SELECT partition_id FROM queen.durable_cursor WHERE group_id = leftover.id
          ORDER BY partition_id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'partition' THEN
      DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.stream_state WHERE partition_id = leftover.id AND query_id <> 0
        LIMIT rows_max - total
      ));
      GET DIAGNOSTICS removed = ROW_COUNT;
      total := total + removed;
      DELETE FROM queen.durable_segment WHERE partition_id = leftover.id AND base_offset <= (
        SELECT max(chunk.base_offset) FROM (
          SELECT base_offset FROM queen.durable_segment WHERE partition_id = leftover.id
          ORDER BY base_offset LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'queue' THEN
      WITH deleted AS (
        DELETE FROM queen.durable_partition WHERE ctid = ANY (ARRAY(
          SELECT ctid FROM queen.durable_partition WHERE queue_id = leftover.id
          ORDER BY queue_id, name LIMIT rows_max - total
        ))
        RETURNING id
      ), added AS (
        INSERT INTO queen.durable_leftover (kind, id) SELECT 'partition', id FROM deleted ON CONFLICT DO NOTHING
      )
      SELECT count(*) INTO removed FROM deleted;
      total := total + removed;
      has_added := has_added OR removed > 0;
      DELETE FROM queen.dead_letter WHERE queue_id = leftover.id AND id <= (
        SELECT max(chunk.id) FROM (
          SELECT id FROM queen.dead_letter WHERE queue_id = leftover.id
          ORDER BY id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'stream_query' THEN
      DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.stream_state WHERE query_id = leftover.id
        ORDER BY query_id, partition_id, key LIMIT rows_max - total
      ));
    WHEN 'trace' THEN
      DELETE FROM queen.trace WHERE queue_id = leftover.id AND id <= (
        SELECT max(chunk.id) FROM (
          SELECT id FROM queen.trace WHERE queue_id = leftover.id
          ORDER BY id LIMIT rows_max - total
        ) AS chunk
      );
    WHEN 'trace_name' THEN
      DELETE FROM queen.trace_name WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM queen.trace_name WHERE queue_id = leftover.id
        ORDER BY queue_id, trace_id LIMIT rows_max - total
      ));
    END CASE;
    GET DIAGNOSTICS removed = ROW_COUNT;
    total := total + removed;
    IF total < rows_max AND NOT (leftover.kind = 'partition' AND EXISTS (
      SELECT FROM queen.durable_segment WHERE partition_id = leftover.id
    )) THEN
      DELETE FROM queen.durable_leftover
      WHERE log_group = queen.log_group() AND kind = leftover.kind AND id = leftover.id;
      total := total + 1;
    END IF;
  END LOOP;
  RETURN CASE WHEN has_added THEN rows_max ELSE total END;
END $$;
CREATE FUNCTION queen.unix_us(moment timestamptz) RETURNS bigint
LANGUAGE sql STABLE AS $$ SELECT (extract(epoch FROM moment) * 1000000)::bigint $$;
CREATE TABLE queen.schema_version (
  version integer PRIMARY KEY,
  fingerprint text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT now()
);
COMMENT ON TABLE queen.schema_version IS 'One row per applied script, with its hash. Do not edit.';
CREATE TABLE queen.revision (
  one boolean PRIMARY KEY DEFAULT true CHECK (one),
  revision bigint NOT NULL DEFAULT 0,
  purged bigint NOT NULL DEFAULT 0
);
COMMENT ON TABLE queen.revision IS 'Counter of catalog changes, polled by brokers. Do not edit.';
COMMENT ON COLUMN queen.revision.purged IS
  'Newest revision whose tombstones were purged. A broker behind it reloads the whole catalog.';
INSERT INTO queen.revision DEFAULT VALUES;
CREATE TABLE queen.ephemeral_queue (
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL CHECK (octet_length(queue) BETWEEN 1 AND 512),
  options text NOT NULL,
  revision bigint NOT NULL,
  changed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (tenant, queue)
);
CREATE INDEX ephemeral_queue_revision ON queen.ephemeral_queue (revision);
COMMENT ON TABLE queen.ephemeral_queue IS
  'Declared ephemeral queues. Their messages exist only in RAM.';
COMMENT ON COLUMN queen.ephemeral_queue.options IS 'JSON object, exactly as the client sent it.';
COMMENT ON COLUMN queen.ephemeral_queue.revision IS
  'Revision of the last change; set by a trigger.';
COMMENT ON COLUMN queen.ephemeral_queue.changed_at IS 'Time of the last change; set by a trigger.';
CREATE TABLE queen.ephemeral_queue_removed (
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL,
  revision bigint NOT NULL,
  removed_at timestamptz NOT NULL DEFAULT now(),
  PRIMARY KEY (tenant, queue)
);
CREATE INDEX ephemeral_queue_removed_revision ON queen.ephemeral_queue_removed (revision);
COMMENT ON TABLE queen.ephemeral_queue_removed IS
  'Tombstones of deleted declarations, kept for an hour so that every broker sees them. Do not '
  'edit.';
CREATE TABLE queen.ephemeral_grant (
  tenant uuid PRIMARY KEY,
  enabled boolean NOT NULL DEFAULT true,
  max_bytes bigint CHECK (max_bytes >= 0),
  max_queues bigint CHECK (max_queues >= 0),
  max_messages_per_second bigint CHECK (max_messages_per_second >= 1),
  default_options jsonb CHECK (jsonb_typeof(default_options) = 'object')
);
COMMENT ON TABLE queen.ephemeral_grant IS
  'Per-tenant ephemeral quotas. Written by operators; brokers apply changes within a second.';
COMMENT ON COLUMN queen.ephemeral_grant.tenant IS 'Tenant UUID.';
COMMENT ON COLUMN queen.ephemeral_grant.enabled IS
  'If false, push, pop, ack and configure are rejected with 403 feature_gated.';
COMMENT ON COLUMN queen.ephemeral_grant.max_bytes IS
  'Payload bytes per broker; NULL for no tenant limit. Lowering it drops no messages.';
COMMENT ON COLUMN queen.ephemeral_grant.max_queues IS
  'Declared and implicit queues per broker; NULL for no tenant limit.';
COMMENT ON COLUMN queen.ephemeral_grant.max_messages_per_second IS
  'Push rate and burst size per broker; NULL uses the broker default.';
COMMENT ON COLUMN queen.ephemeral_grant.default_options IS
  'Options of implicit queues, as in a configure request; NULL uses the broker defaults.';
CREATE TABLE queen.policy (
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  pattern text NOT NULL,
  class text NOT NULL DEFAULT 'all' CHECK (class IN ('all', 'ephemeral', 'durable')),
  priority integer NOT NULL DEFAULT 0,
  message_ttl_ms bigint CHECK (message_ttl_ms BETWEEN 0 AND 315360000000),
  expires_ms bigint CHECK (expires_ms BETWEEN 1 AND 315360000000),
  lease_s integer CHECK (lease_s BETWEEN 1 AND 315360000),
  retry_limit integer CHECK (retry_limit BETWEEN 0 AND 1000000),
  retry_delay_ms integer CHECK (retry_delay_ms BETWEEN 0 AND 86400000),
  max_deliveries integer CHECK (max_deliveries BETWEEN 0 AND 1000000),
  dedup_window_s integer CHECK (dedup_window_s BETWEEN 0 AND 315360000),
  retention_s integer CHECK (retention_s BETWEEN 0 AND 315360000),
  PRIMARY KEY (tenant, name)
);
COMMENT ON TABLE queen.policy IS 'Queue options by name pattern. Brokers apply changes within a second.';
COMMENT ON COLUMN queen.policy.pattern IS 'Regular expression for queue names, evaluated by brokers.';
CREATE TABLE queen.switch (
  name text COLLATE "C" PRIMARY KEY,
  enabled boolean NOT NULL
);
COMMENT ON TABLE queen.switch IS 'Pause switches. Brokers apply changes within a second.';
COMMENT ON COLUMN queen.switch.name IS
  'The pause target, such as ephemeral. A missing row means enabled.';
COMMENT ON COLUMN queen.switch.enabled IS 'If false, the target is paused on all brokers.';
INSERT INTO queen.switch VALUES ('ephemeral', true);
CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.ephemeral_queue
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TRIGGER before_row BEFORE INSERT OR UPDATE ON queen.ephemeral_queue
FOR EACH ROW EXECUTE FUNCTION queen.before_queue_row();
CREATE TRIGGER after_delete AFTER DELETE ON queen.ephemeral_queue
REFERENCING OLD TABLE AS deleted_rows FOR EACH STATEMENT EXECUTE FUNCTION queen.after_queue_delete();
CREATE TRIGGER after_truncate AFTER TRUNCATE ON queen.ephemeral_queue
FOR EACH STATEMENT EXECUTE FUNCTION queen.after_queue_truncate();
CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.ephemeral_grant
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.switch
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TRIGGER before_change BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON queen.policy
FOR EACH STATEMENT EXECUTE FUNCTION queen.before_change();
CREATE TABLE queen.cluster (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  view_version bigint NOT NULL,
  joins bigint NOT NULL DEFAULT 1,
  secret bytea NOT NULL
);
COMMENT ON TABLE queen.cluster IS 'One row, written by the first broker that joins.';
COMMENT ON COLUMN queen.cluster.view_version IS 'Incremented by every join, departure and election.';
COMMENT ON COLUMN queen.cluster.secret IS 'Authenticates brokers to each other. Grants access to all tenants.';
CREATE TABLE queen.broker (
  incarnation text COLLATE "C" PRIMARY KEY,
  address text NOT NULL,
  version text NOT NULL,
  number bigint NOT NULL,
  is_stopping boolean NOT NULL DEFAULT false,
  heartbeats bigint NOT NULL DEFAULT 0,
  can_lead boolean NOT NULL DEFAULT true,
  error text,
  backend_pid integer NOT NULL DEFAULT pg_backend_pid(),
  server_started_at timestamptz NOT NULL DEFAULT pg_postmaster_start_time(),
  adopted_joins bigint,
  adopted_owners integer
) WITH (fillfactor = 50);
COMMENT ON TABLE queen.broker IS 'The members of the cluster. Each updates its own row.';
COMMENT ON COLUMN queen.broker.incarnation IS 'Random id generated at each broker start.';
COMMENT ON COLUMN queen.broker.address IS 'Host and port at which other brokers reach it.';
COMMENT ON COLUMN queen.broker.number IS 'Position in the order of joins. Determines its ephemeral queues.';
COMMENT ON COLUMN queen.broker.heartbeats IS 'A broker is evicted when this stops increasing.';
COMMENT ON COLUMN queen.broker.can_lead IS 'False while the broker is stopping or its engine has stalled.';
COMMENT ON COLUMN queen.broker.error IS 'Why its engine cannot commit.';
COMMENT ON COLUMN queen.broker.backend_pid IS 'With server_started_at, identifies its heartbeat connection.';
COMMENT ON COLUMN queen.broker.adopted_joins IS
  'With adopted_owners, identifies its placement of ephemeral queues: queen.cluster.joins at the time.';
COMMENT ON COLUMN queen.broker.adopted_owners IS
  'The number of members that were not stopping. Both are NULL until it has adopted a view.';
CREATE TABLE queen.log_groups (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  count integer NOT NULL
);
COMMENT ON TABLE queen.log_groups IS 'QUEEN_LOG_GROUPS of the first broker. Do not edit.';
CREATE TABLE queen.leader (
  log_group integer PRIMARY KEY,
  broker text COLLATE "C"
);
INSERT INTO queen.leader (log_group) VALUES (0);
COMMENT ON TABLE queen.leader IS 'The incarnation of the elected broker, which may start a term.';
CREATE TABLE queen.term (
  log_group integer PRIMARY KEY,
  number bigint NOT NULL DEFAULT 1
);
INSERT INTO queen.term (log_group) VALUES (0);
COMMENT ON TABLE queen.term IS 'The fencing token; see queen.check_term and queen.begin_term.';
CREATE TABLE queen.engine_state (
  log_group integer PRIMARY KEY,
  next_id bigint NOT NULL DEFAULT 1,
  engine_us bigint NOT NULL DEFAULT 0,
  database_us bigint NOT NULL DEFAULT 0
);
INSERT INTO queen.engine_state (log_group) VALUES (0);
COMMENT ON TABLE queen.engine_state IS 'The state that a new leader takes over.';
COMMENT ON COLUMN queen.engine_state.next_id IS
  'The next id for a queue, partition or group. Ids are never reused.';
COMMENT ON COLUMN queen.engine_state.engine_us IS
  'Engine time at the last checkpoint, when the clock of the server showed database_us.';
CREATE TABLE queen.durable_queue (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  namespace text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  options jsonb NOT NULL,
  created_us bigint NOT NULL,
  expired_dlq bigint NOT NULL DEFAULT 0,
  expired_forwarded bigint NOT NULL DEFAULT 0,
  expired_dropped bigint NOT NULL DEFAULT 0,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  UNIQUE (tenant, name)
);
CREATE INDEX durable_queue_namespace ON queen.durable_queue (tenant, namespace, task, name) WHERE namespace <> '';
CREATE INDEX durable_queue_task ON queen.durable_queue (tenant, task, name) WHERE task <> '';
COMMENT ON TABLE queen.durable_queue IS 'Durable queues.';
COMMENT ON COLUMN queen.durable_queue.namespace IS 'Empty if unset.';
COMMENT ON COLUMN queen.durable_queue.task IS 'Empty if unset.';
COMMENT ON COLUMN queen.durable_queue.options IS
  'Effective options. Missing keys take their default; unknown keys are ignored.';
CREATE TABLE queen.durable_partition (
  id bigint PRIMARY KEY,
  queue_id bigint NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  created_us bigint NOT NULL,
  expired_before bigint,
  expired bytea,
  positions bigint[],
  holes bigint[],
  UNIQUE (queue_id, name)
);
COMMENT ON COLUMN queen.durable_partition.expired IS
  'The messages after expired_before that have expired. NULL until the partition uses a TTL.';
COMMENT ON COLUMN queen.durable_partition.holes IS
  'The number of those messages after each of positions; see queen.count_live.';
COMMENT ON TABLE queen.durable_partition IS
  'Partitions. The tail offset is derived from the last segment, so an append updates no row, '
  'which saves a quarter of the cost of a small batch.';
CREATE TABLE queen.durable_segment (
  partition_id bigint NOT NULL,
  base_offset bigint NOT NULL CHECK (base_offset >= 0),
  created_us bigint NOT NULL,
  count integer NOT NULL CHECK (count > 0),
  hashes bytea NOT NULL,
  payload bytea NOT NULL,
  PRIMARY KEY (partition_id, base_offset)
) WITH (
  fillfactor = 80,
  toast_tuple_target = 8160,
  autovacuum_vacuum_scale_factor = 0.02,
  autovacuum_vacuum_threshold = 10000,
  autovacuum_analyze_scale_factor = 0.5,
  autovacuum_analyze_threshold = 100000,
  toast.autovacuum_vacuum_scale_factor = 0.02,
  toast.autovacuum_vacuum_threshold = 10000
);
ALTER TABLE queen.durable_segment
  ALTER COLUMN hashes SET STORAGE EXTERNAL,
  ALTER COLUMN payload SET STORAGE EXTERNAL;
COMMENT ON TABLE queen.durable_segment IS
  'Packed messages, one immutable row per partition and batch. Retention deletes from the oldest '
  'end and keeps the last segment, which defines the tail offset.';
COMMENT ON COLUMN queen.durable_segment.base_offset IS 'Offset of the first message.';
COMMENT ON COLUMN queen.durable_segment.created_us IS
  'Acceptance time of the last message. Non-decreasing within a partition, to allow binary '
  'search.';
COMMENT ON COLUMN queen.durable_segment.hashes IS
  'Eight-byte hash of each transaction id, so the dedup window can be loaded without payloads.';
COMMENT ON COLUMN queen.durable_segment.payload IS
  'Messages in the segment encoding of the broker.';
CREATE TABLE queen.durable_group (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  queue text COLLATE "C" NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  mode text COLLATE "C" NOT NULL CHECK (mode IN ('all', 'new', 'from')),
  from_us bigint CHECK ((from_us IS NULL) = (mode <> 'from')),
  created_us bigint NOT NULL,
  conflation boolean NOT NULL DEFAULT false,
  UNIQUE (tenant, queue, name)
);
COMMENT ON TABLE queen.durable_group IS 'Consumer groups, one row per group and queue.';
COMMENT ON COLUMN queen.durable_group.queue IS
  'Queue name rather than id, because a group can register before its queue exists.';
COMMENT ON COLUMN queen.durable_group.mode IS
  'Start position in the partitions that existed at the first pop: all, new or from.';
COMMENT ON COLUMN queen.durable_group.from_us IS 'Start time when mode is from.';
CREATE TABLE queen.durable_cursor (
  group_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  committed bigint NOT NULL,
  batch_end bigint NOT NULL,
  lease_until_us bigint NOT NULL DEFAULT 0,
  held_until_us bigint NOT NULL DEFAULT 0,
  settled_us bigint NOT NULL DEFAULT 0,
  settled_count bigint NOT NULL DEFAULT 0,
  retries integer NOT NULL DEFAULT 0,
  attempts integer NOT NULL DEFAULT 0,
  lease_id uuid,
  isolated_end bigint NOT NULL DEFAULT 0,
  delivered_us bigint NOT NULL DEFAULT 0,
  acked_us bigint NOT NULL DEFAULT 0,
  last_error text,
  lease_s integer NOT NULL DEFAULT 0,
  PRIMARY KEY (group_id, partition_id)
) WITH (
  fillfactor = 50,
  autovacuum_vacuum_threshold = 10000,
  autovacuum_analyze_scale_factor = 0.5,
  autovacuum_analyze_threshold = 100000
);
COMMENT ON TABLE queen.durable_cursor IS
  'Position of a group in a partition. A missing row means offset 0 and no lease.';
COMMENT ON COLUMN queen.durable_cursor.committed IS 'First unsettled offset.';
COMMENT ON COLUMN queen.durable_cursor.batch_end IS
  'Exclusive end offset of the current or most recent lease.';
COMMENT ON COLUMN queen.durable_cursor.lease_id IS
  'Lease on offsets from committed to batch_end; NULL if none.';
COMMENT ON COLUMN queen.durable_cursor.lease_s IS
  'The duration of the last lease that a pop has taken, without extensions, or 0.';
COMMENT ON COLUMN queen.durable_cursor.held_until_us IS
  'Delivery is delayed until this time; 0 for no delay.';
COMMENT ON COLUMN queen.durable_cursor.delivered_us IS
  'The time of the last delivery that did not repeat an unsettled message, or 0.';
COMMENT ON COLUMN queen.durable_cursor.acked_us IS
  'When a consumer last settled a message, or 0. Unlike settled_us, it ignores expiry.';
COMMENT ON COLUMN queen.durable_cursor.last_error IS
  'The last error that a consumer reported since committed or delivered_us changed.';
CREATE TABLE queen.dead_letter (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  queue_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  group_name text COLLATE "C" NOT NULL,
  message_offset bigint NOT NULL,
  error text NOT NULL,
  retries integer NOT NULL,
  failed_us bigint NOT NULL,
  transaction_id text COLLATE "C" NOT NULL,
  record bytea NOT NULL,
  attempts integer NOT NULL DEFAULT 0,
  reason text NOT NULL DEFAULT 'rejected',
  expired_us bigint,
  ttl_source text
);
CREATE INDEX dead_letter_queue ON queen.dead_letter (queue_id, id);
CREATE INDEX dead_letter_address ON queen.dead_letter (partition_id, hashtextextended(transaction_id, 0));
COMMENT ON TABLE queen.dead_letter IS 'Dead-lettered messages. Not subject to retention.';
COMMENT ON COLUMN queen.dead_letter.record IS 'The message, encoded as a one-record segment.';
CREATE TABLE queen.durable_leftover (
  kind text COLLATE "C" NOT NULL
    CHECK (kind IN ('check', 'group', 'partition', 'queue', 'stream_query', 'trace', 'trace_name')),
  id bigint NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  PRIMARY KEY (log_group, kind, id)
);
COMMENT ON TABLE queen.durable_leftover IS
  'Deleted queues, partitions and groups whose dependent rows await queen.sweep_leftovers. '
  'Deleting millions of rows at once would block every broker.';
CREATE TABLE queen.trace (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  queue_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  transaction_id text COLLATE "C" NOT NULL,
  message_offset bigint,
  group_name text COLLATE "C" NOT NULL,
  worker text,
  event text NOT NULL,
  data text NOT NULL,
  created_us bigint NOT NULL
);
CREATE INDEX trace_message ON queen.trace (partition_id, hashtextextended(transaction_id, 0));
CREATE INDEX trace_queue ON queen.trace (queue_id, id);
COMMENT ON TABLE queen.trace IS
  'Trace events that clients recorded for messages. Deleted with their queue.';
COMMENT ON COLUMN queen.trace.data IS
  'JSON as sent. Stored as text because jsonb rejects some valid JSON and reorders keys.';
COMMENT ON COLUMN queen.trace.message_offset IS
  'NULL if the message was not found when the trace was recorded.';
CREATE TABLE queen.trace_name (
  queue_id bigint NOT NULL,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL CHECK (octet_length(name) BETWEEN 1 AND 512),
  trace_id bigint NOT NULL,
  PRIMARY KEY (tenant, name, trace_id)
);
CREATE INDEX trace_name_trace ON queen.trace_name (queue_id, trace_id);
COMMENT ON TABLE queen.trace_name IS 'Search labels of traces.';
CREATE TABLE queen.durable_spool (
  identity uuid PRIMARY KEY,
  stored bigint NOT NULL DEFAULT 0,
  changed_at timestamptz NOT NULL DEFAULT now()
);
COMMENT ON TABLE queen.durable_spool IS 'Replay position of each spool. Do not edit.';
COMMENT ON COLUMN queen.durable_spool.stored IS
  'Sequence number of the first entry not yet replayed.';
CREATE TABLE queen.spool_report (
  identity uuid PRIMARY KEY,
  broker text COLLATE "C" NOT NULL,
  address text NOT NULL,
  end_position bigint NOT NULL,
  messages bigint NOT NULL
) WITH (fillfactor = 50);
COMMENT ON TABLE queen.spool_report IS
  'The last known backlog of each spool. It outlives the broker, until the spool has been replayed.';
COMMENT ON COLUMN queen.spool_report.broker IS 'The incarnation that last had the spool.';
COMMENT ON COLUMN queen.spool_report.end_position IS
  'The value of queen.durable_spool.stored once these messages have been replayed.';
CREATE INDEX durable_queue_retained ON queen.durable_queue (log_group, id) WHERE queen.retention_age_us(options) IS NOT NULL;
CREATE TABLE queen.durable_discovery (
  tenant uuid NOT NULL,
  group_name text COLLATE "C" NOT NULL,
  namespace text COLLATE "C" NOT NULL,
  task text COLLATE "C" NOT NULL,
  since_us bigint NOT NULL,
  excepted bigint[] NOT NULL DEFAULT '{}',
  PRIMARY KEY (tenant, group_name, namespace, task)
);
COMMENT ON TABLE queen.durable_discovery IS
  'When a group first popped by namespace and task (empty matches any). Deleted with the group.';
COMMENT ON COLUMN queen.durable_discovery.excepted IS
  'Queues from which the group was deleted; there it restarts like a new group.';
CREATE TABLE queen.kv (
  tenant uuid NOT NULL,
  version bigint NOT NULL,
  expires_us bigint,
  updated_us bigint NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  namespace text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  value text NOT NULL,
  PRIMARY KEY (tenant, namespace, key)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX kv_expiry ON queen.kv (log_group, expires_us) WHERE expires_us IS NOT NULL;
CREATE INDEX kv_tenant_expiry ON queen.kv (tenant, expires_us)
WHERE tenant <> '00000000-0000-0000-0000-000000000001' AND expires_us IS NOT NULL;
COMMENT ON TABLE queen.kv IS 'KV entries and lock permits. The leader caches them; do not edit.';
CREATE TABLE queen.timer (
  tenant uuid NOT NULL,
  message_id uuid NOT NULL,
  deliver_us bigint NOT NULL,
  due_us bigint NOT NULL,
  created_us bigint NOT NULL,
  updated_us bigint NOT NULL,
  attempts integer NOT NULL,
  payload_bytes integer NOT NULL,
  log_group integer NOT NULL DEFAULT queen.log_group(),
  zstd boolean NOT NULL,
  client_encrypted boolean NOT NULL,
  encrypted boolean NOT NULL,
  queue text COLLATE "C" NOT NULL,
  key text COLLATE "C" NOT NULL,
  partition text COLLATE "C" NOT NULL,
  last_error text,
  ttl_ms bigint,
  transaction_id bytea NOT NULL,
  producer bytea,
  payload bytea NOT NULL,
  PRIMARY KEY (tenant, queue, key)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX timer_due ON queen.timer (log_group, due_us, message_id);
CREATE INDEX timer_tenant_due ON queen.timer (tenant, due_us, message_id)
WHERE tenant <> '00000000-0000-0000-0000-000000000001';
COMMENT ON TABLE queen.timer IS 'Pending timers. The leader caches them; do not edit.';
COMMENT ON COLUMN queen.timer.due_us IS 'The next attempt: deliver_us, or later after a failure.';
CREATE TABLE queen.tenant_usage (
  tenant uuid PRIMARY KEY,
  kv_rows bigint NOT NULL,
  kv_bytes bigint NOT NULL,
  timer_rows bigint NOT NULL,
  timer_bytes bigint NOT NULL
) WITH (fillfactor = 10);
COMMENT ON TABLE queen.tenant_usage IS 'Totals of queen.kv and queen.timer, committed with their rows.';
CREATE TABLE queen.stream_query (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL,
  source_queue text COLLATE "C" NOT NULL,
  sink_queue text COLLATE "C",
  config_hash text COLLATE "C" NOT NULL,
  UNIQUE (name, tenant)
);
CREATE INDEX stream_query_source ON queen.stream_query (source_queue, tenant);
COMMENT ON TABLE queen.stream_query IS 'Registered stream queries. The leader caches them; do not edit.';
CREATE TABLE queen.stream_state (
  query_id bigint NOT NULL,
  partition_id bigint NOT NULL,
  updated_us bigint NOT NULL,
  window_end_ms float8,
  key bytea NOT NULL,
  value bytea NOT NULL,
  PRIMARY KEY (query_id, partition_id, key)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
ALTER TABLE queen.stream_state ALTER COLUMN value SET STORAGE EXTERNAL;
CREATE INDEX stream_state_partition ON queen.stream_state (partition_id) WHERE query_id <> 0;
COMMENT ON TABLE queen.stream_state IS 'JSON state of stream queries. Deleted with its source partition.';
CREATE TABLE queen.expiry_check (
  log_group integer NOT NULL DEFAULT queen.log_group(),
  kind integer NOT NULL,
  due_us bigint NOT NULL,
  queue_id bigint NOT NULL,
  tenant uuid NOT NULL,
  subject text COLLATE "C" NOT NULL,
  name text COLLATE "C" NOT NULL,
  PRIMARY KEY (log_group, kind, due_us, queue_id, subject)
) WITH (autovacuum_vacuum_scale_factor = 0.05, vacuum_truncate = false);
CREATE INDEX expiry_check_queue ON queen.expiry_check (queue_id, due_us) WHERE queue_id <> 0;
COMMENT ON TABLE queen.expiry_check IS 'When the leader must look for expired messages or queues. Do not edit.';
CREATE TABLE queen.expired_queue (
  id bigint PRIMARY KEY,
  tenant uuid NOT NULL,
  name text COLLATE "C" NOT NULL
);
CREATE INDEX expired_queue_name ON queen.expired_queue (tenant, name);
COMMENT ON TABLE queen.expired_queue IS 'Queues that expired while they had dead letters.';
CREATE VIEW queen.dead_letter_owner AS
SELECT id, tenant, name FROM queen.durable_queue UNION ALL SELECT id, tenant, name FROM queen.expired_queue;
COMMENT ON VIEW queen.dead_letter_owner IS 'The queues whose dead letters are visible.';
INSERT INTO queen.schema_version VALUES
  (1, 'd02eecaa6e4bf6da'),
  (2, 'bef9866ff91b9f3e'),
  (3, '9b85b24595dabbb8'),
  (4, '1381a681e8948f51'),
  (5, '31055c114a877098'),
  (6, '02d2ff3ea7f44a1f'),
  (7, '65052ee22430864b'),
  (8, 'cf0d2d24229ee4ad'),
  (9, '0568e2d9299d78db'),
  (10, 'b97aa899f05afc7e'),
  (11, '187585b45ef782ef');
