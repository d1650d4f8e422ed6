-- Examines up to $3 dead letters of queue $1 after id $2, and returns the ids of those that match
-- the filter $4 to $7 (group, partition, from, to). A NULL filter matches everything.
SELECT count(*) AS examined, max(letter.id) AS last_id,
       coalesce(array_agg(letter.id ORDER BY letter.id) FILTER (
         WHERE ($4::text IS NULL OR letter.group_name = $4::text)
           AND ($6::bigint IS NULL OR letter.failed_us >= $6::bigint)
           AND ($7::bigint IS NULL OR letter.failed_us <= $7::bigint)
           AND ($5::text IS NULL OR $5::text = (
             SELECT part.name FROM queen.durable_partition AS part WHERE part.id = letter.partition_id
           ))
       ), '{}') AS ids
FROM (
  -- With a condition on each column, the planner could scan the primary key of all tenants.
  SELECT id, partition_id, group_name, failed_us FROM queen.dead_letter
  WHERE (queue_id, id) > ($1::bigint, $2::bigint) AND queue_id <= $1::bigint
  ORDER BY queue_id, id LIMIT $3::bigint
) AS letter
