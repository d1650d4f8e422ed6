-- The transaction id hashes of the segments that overlap each offset range.
SELECT key.n, s.base_offset, s.created_us, s.hashes
FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) WITH ORDINALITY AS key (id, start, stop, n)
CROSS JOIN LATERAL (
  SELECT base_offset, created_us, hashes FROM queen.durable_segment
  WHERE partition_id = key.id AND base_offset < key.stop AND base_offset >= coalesce((
    SELECT base_offset FROM queen.durable_segment
    WHERE partition_id = key.id AND base_offset <= key.start ORDER BY base_offset DESC LIMIT 1
  ), 0) AND NOT queen.is_emptied(hashes, payload)
  ORDER BY base_offset OFFSET 0
) AS s
