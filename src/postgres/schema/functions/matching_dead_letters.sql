-- Returns the ids of up to rows_max dead letters of a tenant. A NULL filter matches everything. It
-- reads queue by queue, each oldest first, and starts with the queue that has the oldest dead letter.
--
-- With an equality instead of BETWEEN, the planner could scan the primary key of all tenants.
CREATE OR REPLACE FUNCTION queen.matching_dead_letters(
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
      -- Earlier queues of this name may have expired.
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
