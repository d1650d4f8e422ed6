-- What stores nearly every batch: messages for partitions that are there, leases and acks, alone or together
-- as where a push meets a parked pop. The fence is that of 0003 and 0012. The functions that this one takes the
-- place of, commit_appends and commit_moves, stay for older brokers that are still at work.
--
-- WHY IT LOOKS LIKE THIS. A small batch costs what it takes to set its statements up, node by node and column
-- by column, and hardly anything for its rows. So:
-- - each statement has as few nodes as can be: rows are counted by ROW_COUNT, not by an aggregate;
-- - a function is called in an assignment, which PL/pgSQL evaluates itself; PERFORM would start an executor;
-- - what a batch does not have is NULL: an empty array would be received and taken apart;
-- - arrays are read by subscript. An UPDATE copies each row of what it joins with, and now that is one number.
-- As in 0011 there is one plan for each statement, whatever the tables held when it was made.

CREATE OR REPLACE FUNCTION queen.has_followers() RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
BEGIN
  PERFORM FROM queen.broker
  WHERE seen_at > now() - interval '60 seconds' AND incarnation <> queen.this_broker();
  RETURN FOUND;
END $$;

-- Whether groups are there; none is named twice.
CREATE OR REPLACE FUNCTION queen.groups_hold(cursor_groups bigint[]) RETURNS boolean
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  there bigint;
BEGIN
  PERFORM FROM queen.durable_group WHERE id = ANY (cursor_groups);
  GET DIAGNOSTICS there = ROW_COUNT;
  RETURN there = cardinality(cursor_groups);
END $$;

CREATE OR REPLACE FUNCTION queen.move_cursors(
  cursor_group bigint[], cursor_partition bigint[], cursor_version bigint[], cursor_committed bigint[],
  cursor_batch_end bigint[], cursor_lease_until bigint[], cursor_held_until bigint[],
  cursor_settled bigint[], cursor_settled_count bigint[], cursor_retries integer[],
  cursor_attempts integer[], cursor_lease uuid[]
) RETURNS void
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  moved bigint := 0;
  made bigint;
BEGIN
  -- The first pop of a wide queue finds no row at all: nothing need be looked for.
  IF 0 < ANY (cursor_version) THEN
    -- = ANY (ARRAY[x]) on the first column of the key alone: no merge or hash join can be made of it, and
    -- unlike on the second one (0011) the planner cannot leave it out.
    UPDATE queen.durable_cursor
    SET version = version + 1, committed = cursor_committed[n], batch_end = cursor_batch_end[n],
        lease_until_us = cursor_lease_until[n], held_until_us = cursor_held_until[n],
        settled_us = cursor_settled[n], settled_count = cursor_settled_count[n],
        retries = cursor_retries[n], attempts = cursor_attempts[n], lease_id = cursor_lease[n]
    FROM generate_series(1, cardinality(cursor_group)) AS n
    WHERE cursor_version[n] > 0 AND group_id = ANY (ARRAY[cursor_group[n]])
      AND partition_id = cursor_partition[n] AND version = cursor_version[n];
    GET DIAGNOSTICS moved = ROW_COUNT;
  END IF;
  IF moved <> cardinality(cursor_group) THEN
    INSERT INTO queen.durable_cursor (
      group_id, partition_id, version, committed, batch_end, lease_until_us, held_until_us,
      settled_us, settled_count, retries, attempts, lease_id
    )
    SELECT cursor_group[n], cursor_partition[n], 1, cursor_committed[n], cursor_batch_end[n],
           cursor_lease_until[n], cursor_held_until[n], cursor_settled[n], cursor_settled_count[n],
           cursor_retries[n], cursor_attempts[n], cursor_lease[n]
    FROM generate_series(1, cardinality(cursor_group)) AS n
    WHERE cursor_version[n] = 0 AND EXISTS (
      SELECT FROM queen.durable_partition WHERE id = cursor_partition[n] OFFSET 0
    );
    GET DIAGNOSTICS made = ROW_COUNT;
    IF moved + made <> cardinality(cursor_group) THEN
      RAISE EXCEPTION 'stale: a cursor was moved by another broker' USING ERRCODE = 'QN001';
    END IF;
  END IF;
END $$;

-- Answers as commit_batch does. Without tails the epoch is not looked at, and the one that was sent comes back.
CREATE FUNCTION queen.commit_flow(
  tail_partition bigint[], tail_next bigint[], tails_unknown integer, epoch bigint,
  segment_partition bigint[], segment_base bigint[], segment_created bigint[], segment_count integer[],
  segment_hashes bytea[], segment_payload bytea[],
  cursor_groups bigint[],
  cursor_group bigint[], cursor_partition bigint[], cursor_version bigint[], cursor_committed bigint[],
  cursor_batch_end bigint[], cursor_lease_until bigint[], cursor_held_until bigint[],
  cursor_settled bigint[], cursor_settled_count bigint[], cursor_retries integer[],
  cursor_attempts integer[], cursor_lease uuid[]
) RETURNS bigint
LANGUAGE plpgsql VOLATILE AS $$
DECLARE
  unused boolean;
  others boolean;
BEGIN
  unused := pg_advisory_xact_lock(31935750722158594) IS NULL;

  others := queen.has_followers();
  IF cursor_group IS NOT NULL AND (
    NOT queen.groups_hold(cursor_groups)
    OR others AND NOT queen.cursors_hold(cursor_group, cursor_partition, cursor_version)
  ) THEN
    RETURN NULL;
  END IF;
  IF tail_partition IS NOT NULL THEN
    epoch := queen.epoch_for_tails(tail_partition, tail_next, tails_unknown, epoch, others);
    IF epoch IS NULL THEN
      RETURN NULL;
    END IF;
    INSERT INTO queen.durable_segment (partition_id, base_offset, created_us, count, hashes, payload)
    SELECT segment_partition[n], segment_base[n], segment_created[n], segment_count[n], segment_hashes[n],
           segment_payload[n]
    FROM generate_series(1, cardinality(segment_partition)) AS n;
  END IF;
  IF cursor_group IS NOT NULL THEN
    unused := queen.move_cursors(
      cursor_group, cursor_partition, cursor_version, cursor_committed, cursor_batch_end, cursor_lease_until,
      cursor_held_until, cursor_settled, cursor_settled_count, cursor_retries, cursor_attempts, cursor_lease
    ) IS NULL;
  END IF;
  IF others THEN
    PERFORM queen.note_batch('{}', tail_partition || cursor_partition);
  END IF;
  RETURN epoch;
END $$;
