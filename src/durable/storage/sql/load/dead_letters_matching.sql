-- The oldest of the dead letters with ids $1: at most $2 rows and $3 bytes, but always at least one
-- row. octet_length does not read TOASTed values, and OFFSET 0 forces primary key lookups.
SELECT letter.id, letter.partition_id, letter.message_offset, letter.group_name, letter.record, owner.name AS queue, (
  SELECT part.name FROM queen.durable_partition AS part WHERE part.id = letter.partition_id
) AS partition, (
  SELECT has_group FROM queen.dead_letter_group(
    owner.tenant, owner.name, letter.group_name, letter.message_offset, letter.reason, letter.failed_us
  )
) AS has_group
FROM (
  SELECT stored.id, row_number() OVER by_age AS ordinal,
         sum(octet_length(stored.record)) OVER by_age AS bytes
  FROM unnest($1::bigint[]) AS matching (id)
  CROSS JOIN LATERAL (
    SELECT entry.id, entry.record FROM queen.dead_letter AS entry WHERE entry.id = matching.id OFFSET 0
  ) AS stored
  WINDOW by_age AS (ORDER BY stored.id ROWS UNBOUNDED PRECEDING)
) AS sized
CROSS JOIN LATERAL (
  SELECT entry.* FROM queen.dead_letter AS entry WHERE entry.id = sized.id OFFSET 0
) AS letter
CROSS JOIN LATERAL (
  SELECT tenant, name FROM queen.dead_letter_owner WHERE id = letter.queue_id OFFSET 0
) AS owner
WHERE sized.ordinal <= $2::integer AND (sized.bytes <= $3::bigint OR sized.ordinal = 1)
ORDER BY letter.id
