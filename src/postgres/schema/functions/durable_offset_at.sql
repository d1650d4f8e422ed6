-- Returns the offset of the first message accepted at or after since_us, or the tail of the
-- partition if there is none.
CREATE OR REPLACE FUNCTION queen.durable_offset_at(target_partition bigint, since_us bigint) RETURNS bigint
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
  -- Binary search. The segment at `high` ends at or after since_us; those below `low` end earlier.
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
  SELECT base_offset, count, hashes, payload INTO STRICT probe FROM queen.durable_segment
  WHERE partition_id = target_partition AND base_offset = high;
  IF queen.is_emptied(probe.hashes, probe.payload) THEN
    RETURN high + probe.count;
  END IF;
  -- Record header, little-endian: length excluding itself (4 bytes), flags (1), timestamp (8).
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
  -- The timestamp of the segment is that of its last message, which therefore matches.
  RETURN high + probe.count - 1;
END $$;
