-- Up to $4 partitions after $2 in which stream query $1 has state that was last written at or
-- before $3. The name is NULL if the partition was deleted and retention has yet to delete its
-- state.
SELECT partition_id, max(updated_us) AS updated_us,
  (SELECT name FROM queen.durable_partition WHERE id = partition_id) AS name
FROM queen.stream_state WHERE query_id = $1 AND partition_id > $2
GROUP BY partition_id HAVING max(updated_us) <= $3
ORDER BY partition_id LIMIT $4
