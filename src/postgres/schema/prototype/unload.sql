-- Copies the rows of the prototype to tables named old_*, and drops its objects. There is no CASCADE,
-- so an operator's view on one of them fails the conversion instead of disappearing.
-- The copies are not TEMPORARY, because that needs a privilege which the broker's role may lack.
DO $$
DECLARE
  copied text[] := '{ephemeral_queue, ephemeral_grant, switch, durable_queue, durable_partition, durable_segment,
    durable_group, durable_cursor, dead_letter, durable_leftover, trace, trace_name, durable_spool, durable_discovery}';
  others text[] := '{migration, revision, ephemeral_queue_removed, broker, durable_change, durable_epoch}';
  functions text[] := '{advance_revision, after_queue_delete, after_queue_truncate, append_segments, before_change,
    before_queue_row, commit_appends, commit_batch, commit_flow, commit_moves, cursors_hold, durable_offset_at,
    end_epoch, epoch_for_tails, expired, groups_hold, has_followers, is_idle, letters_meant, move_cursors, note_batch,
    note_change_of_group, note_change_of_queue, note_queue, passed_age_us, remove_idle, retain, sweep_leftovers,
    tails_hold, this_broker, waiting_age_us}';
  all_tables text := (SELECT string_agg('queen.' || name, ', ') FROM unnest(copied || others) AS name);
  table_name text;
BEGIN
  -- A write between the copy and the drop would be lost.
  EXECUTE 'LOCK TABLE ' || all_tables;
  FOREACH table_name IN ARRAY copied LOOP
    EXECUTE format('CREATE UNLOGGED TABLE queen.old_%s AS TABLE queen.%1$s', table_name);
  END LOOP;

  -- Queues and groups had separate sequences, but must not share an id. Lease ids contain those of
  -- groups, so it is the queues that move, by queue_shift.
  CREATE UNLOGGED TABLE queen.old_id_range AS
  SELECT greatest(nextval('queen.durable_id'), nextval(pg_get_serial_sequence('queen.durable_group', 'id'))) AS queue_shift,
         nextval(pg_get_serial_sequence('queen.dead_letter', 'id')) AS next_dead_letter,
         nextval(pg_get_serial_sequence('queen.trace', 'id')) AS next_trace;

  EXECUTE 'DROP TABLE ' || all_tables;
  DROP SEQUENCE queen.durable_id;
  EXECUTE 'DROP FUNCTION ' || (
    SELECT string_agg(oid::regprocedure::text, ', ') FROM pg_catalog.pg_proc
    WHERE pronamespace = 'queen'::regnamespace AND proname = ANY (functions)
  );
END $$;
