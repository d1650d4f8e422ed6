-- The ids of up to $3 partitions of queue $1 whose names follow $2, and the last of those names.
SELECT coalesce(array_agg(page.id), '{}') AS ids, max(page.name) AS last_name
FROM (
  SELECT id, name FROM queen.durable_partition WHERE queue_id = $1::bigint AND name > $2::text
  ORDER BY name LIMIT $3::bigint
) AS page
