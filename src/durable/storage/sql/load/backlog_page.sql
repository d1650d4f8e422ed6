-- Of the next $4 partitions of each queue, those in which a group has unconsumed messages.
SELECT key.n, coalesce(page.partition_ids, '{}') AS partition_ids, page.continue_after
FROM unnest($1::bigint[], $2::bigint[], $3::text[]) WITH ORDINALITY AS key (queue_id, group_id, after, n)
CROSS JOIN LATERAL (
  SELECT CASE WHEN count(*) = $4::bigint THEN max(p.name) END AS continue_after,
    array_agg(p.id) FILTER (WHERE (
      SELECT base_offset + count FROM queen.durable_segment
      WHERE partition_id = p.id AND NOT queen.is_emptied(hashes, payload) ORDER BY base_offset DESC LIMIT 1
    ) > coalesce((
      SELECT committed FROM queen.durable_cursor WHERE group_id = key.group_id AND partition_id = p.id
    ), 0)) AS partition_ids
  FROM (
    SELECT id, name FROM queen.durable_partition
    WHERE queue_id = key.queue_id AND name > key.after ORDER BY name LIMIT $4
  ) AS p
) AS page
