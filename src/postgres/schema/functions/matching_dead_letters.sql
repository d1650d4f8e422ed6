-- Returns the ids of up to rows_max dead letters of a tenant, oldest first. A NULL filter matches
-- everything. The two queries differ in the index they use.
CREATE FUNCTION queen.matching_dead_letters(
  target_tenant uuid, target_queue text, target_group text, target_partition text,
  from_us bigint, to_us bigint, rows_max integer
) RETURNS SETOF bigint
LANGUAGE plpgsql STABLE AS $$
DECLARE
  target_queue_id bigint;
  returned integer;
BEGIN
  IF target_queue IS NULL THEN
    RETURN QUERY
    SELECT letter.id FROM queen.dead_letter AS letter
    WHERE EXISTS (
      SELECT FROM queen.dead_letter_owner AS queue_row
      WHERE queue_row.id = letter.queue_id AND queue_row.tenant = target_tenant OFFSET 0
    ) AND (target_group IS NULL OR letter.group_name = target_group)
    AND (from_us IS NULL OR letter.failed_us >= from_us)
    AND (to_us IS NULL OR letter.failed_us <= to_us)
    AND (target_partition IS NULL OR EXISTS (
      SELECT FROM queen.durable_partition AS partition_row
      WHERE partition_row.id = letter.partition_id AND partition_row.name = target_partition OFFSET 0
    ))
    ORDER BY letter.id LIMIT rows_max;
    RETURN;
  END IF;
  -- Earlier queues of this name may have expired.
  FOR target_queue_id IN
    SELECT id FROM queen.dead_letter_owner WHERE tenant = target_tenant AND name = target_queue ORDER BY id
  LOOP
    RETURN QUERY
    SELECT letter.id FROM queen.dead_letter AS letter
    WHERE letter.queue_id = target_queue_id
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
  END LOOP;
END $$;
