-- The first dead letters that match the filter $1 to $6 (tenant, queue, group, partition, from,
-- to): at most $7 rows and $8 bytes, but always at least one row. `matching` counts up to $7 + 1,
-- which shows whether any remain. octet_length does not read TOASTed values, and OFFSET 0 forces
-- primary key lookups.
SELECT letter.id, letter.partition_id, letter.message_offset, letter.group_name, letter.record, owner.name AS queue, (
  SELECT part.name FROM queen.durable_partition AS part WHERE part.id = letter.partition_id
) AS partition, sized.matching
FROM (
  SELECT stored.id, count(*) OVER () AS matching, row_number() OVER by_age AS ordinal,
         sum(octet_length(stored.record)) OVER by_age AS bytes
  FROM queen.matching_dead_letters($1, $2, $3, $4, $5, $6, $7 + 1) AS matching (id)
  CROSS JOIN LATERAL (
    SELECT entry.id, entry.record FROM queen.dead_letter AS entry WHERE entry.id = matching.id OFFSET 0
  ) AS stored
  WINDOW by_age AS (ORDER BY stored.id ROWS UNBOUNDED PRECEDING)
) AS sized
CROSS JOIN LATERAL (
  SELECT entry.* FROM queen.dead_letter AS entry WHERE entry.id = sized.id OFFSET 0
) AS letter
CROSS JOIN LATERAL (
  SELECT name FROM queen.dead_letter_owner WHERE id = letter.queue_id OFFSET 0
) AS owner
WHERE sized.ordinal <= $7 AND (sized.bytes <= $8 OR sized.ordinal = 1)
ORDER BY letter.id
