-- Returns a row if query $1 lacks one of the keys $3 in partition $2. Each key is looked up
-- separately, which avoids a scan of the partition's keys.
SELECT FROM unnest($3::bytea[]) AS wanted (key)
WHERE (
  SELECT true FROM queen.stream_state WHERE query_id = $1 AND partition_id = $2 AND key = wanted.key
) IS NULL
LIMIT 1
