-- The running totals continue from the last stored range of the partition, and of the group in it.
-- The final sort completes all lookups before the first insert. Otherwise each would have to skip the
-- index entries of the rows before it, which takes quadratic time.
INSERT INTO queen.durable_reservation
  (queue_id, partition_id, start_offset, end_offset, group_name, partition_total, group_total)
SELECT new.*,
  sum(new.end_offset - new.start_offset) OVER (PARTITION BY new.partition_id ORDER BY new.end_offset) + coalesce((
    SELECT partition_total FROM queen.durable_reservation
    WHERE partition_id = new.partition_id ORDER BY end_offset DESC LIMIT 1
  ), 0) AS partition_total,
  sum(new.end_offset - new.start_offset) OVER (PARTITION BY new.partition_id, new.group_name ORDER BY new.end_offset) + coalesce((
    SELECT CASE WHEN group_name = new.group_name THEN group_total END FROM queen.durable_reservation
    WHERE partition_id = new.partition_id AND group_total > 0 AND group_name <= new.group_name
    ORDER BY group_name DESC, end_offset DESC LIMIT 1
  ), 0)
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[], $5::text[])
  AS new (queue_id, partition_id, start_offset, end_offset, group_name)
ORDER BY partition_total
