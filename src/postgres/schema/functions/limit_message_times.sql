-- Limits the creation time of each message in a segment to max_us. A message starts with a 4-byte
-- length, 1 byte of flags and that time, all little-endian.
CREATE OR REPLACE FUNCTION queen.limit_message_times(segment bytea, max_us bigint) RETURNS bytea
LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
  -- The copy is fetched from the TOAST table only once.
  bytes bytea := segment || ''::bytea;
  max_bytes bytea := (
    SELECT string_agg(substr(int8send(max_us), n, 1), ''::bytea ORDER BY n DESC) FROM generate_series(1, 8) AS n
  );
  messages bytea[] := '{}';
  message bytea;
  start integer := 0;
BEGIN
  WHILE start < length(bytes) LOOP
    message := substr(bytes, start + 1,
      4 + (SELECT bit_or(get_byte(bytes, start + n) << (8 * n)) FROM generate_series(0, 3) AS n));
    IF (SELECT bit_or(get_byte(message, 5 + n)::bigint << (8 * n)) FROM generate_series(0, 7) AS n) > max_us THEN
      message := overlay(message PLACING max_bytes FROM 6);
    END IF;
    messages := array_append(messages, message);
    start := start + length(message);
  END LOOP;
  RETURN (
    SELECT coalesce(string_agg(part, ''::bytea ORDER BY n), '') FROM unnest(messages) WITH ORDINALITY AS parts (part, n)
  );
END $$;
