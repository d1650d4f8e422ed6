-- The segments that overlap each offset range, with payloads until they total $5 bytes.
--
-- The first $6 bytes of every range come before the rest, so large messages do not delay small
-- ones. Read-ahead comes last and is limited to those bytes. octet_length does not read the value.
--
-- Unless $7 is NULL, it limits the bytes that are read of a segment with a single message.
SELECT n, first_offset, base_offset, count, is_truncated,
  CASE WHEN (is_required OR is_small) AND sum(bytes) OVER priority - bytes < $5::bigint THEN (
    SELECT CASE WHEN sized.is_truncated THEN substring(payload FOR $7::integer) ELSE payload END
    FROM queen.durable_segment WHERE ctid = sized.row_id
  ) END AS payload
FROM (
  SELECT key.n, s.*, s.base_offset < key.required_end AND key.start < key.required_end AS is_required,
    -- If no segment starts at or before the range, retention has removed its beginning.
    CASE WHEN containing.base_offset IS NULL THEN (
      SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment
      WHERE partition_id = key.id ORDER BY base_offset LIMIT 1
    ) END AS first_offset
  FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[])
    WITH ORDINALITY AS key (id, start, required_end, stop, n)
  LEFT JOIN LATERAL (
    SELECT base_offset FROM queen.durable_segment
    WHERE partition_id = key.id AND base_offset <= key.start AND NOT queen.is_emptied(hashes, payload)
    ORDER BY base_offset DESC LIMIT 1
  ) AS containing ON true
  LEFT JOIN LATERAL (
    SELECT *, sum(bytes) OVER (ORDER BY base_offset ROWS UNBOUNDED PRECEDING) <= $6::bigint AS is_small
    FROM (
      SELECT ctid AS row_id, base_offset, count,
        least(octet_length(payload), CASE WHEN count = 1 THEN $7::integer END) AS bytes,
        (count = 1 AND octet_length(payload) > $7::integer) IS TRUE AS is_truncated
      FROM queen.durable_segment
      WHERE partition_id = key.id AND base_offset >= coalesce(containing.base_offset, 0)
        AND base_offset < key.stop AND base_offset + count > key.start AND NOT queen.is_emptied(hashes, payload)
      ORDER BY base_offset OFFSET 0
    ) AS overlapping
  ) AS s ON true
) AS sized
WINDOW priority AS (
  ORDER BY is_required DESC, is_small DESC, n, base_offset ROWS UNBOUNDED PRECEDING
)
