-- Deletes cursors. Each key is looked up separately, which avoids a join with the table.
DELETE FROM queen.durable_cursor WHERE ctid = ANY (ARRAY(
  SELECT (SELECT ctid FROM queen.durable_cursor WHERE group_id = key.g AND partition_id = key.p)
  FROM unnest($1::bigint[], $2::bigint[]) AS key (g, p)
))
