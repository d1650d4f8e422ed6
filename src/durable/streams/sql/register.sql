-- Creates a stream query, or returns the one with this name. If its source or hash differs and $7
-- (reset) is true, replaces them and deletes its state. If they match, the state is kept, so a
-- client can set $7 at every start. Changes and returns nothing if the source has $8 other queries.
--
-- A reset deletes up to $9 rows. If more may remain, it stores an empty hash. That matches no
-- request, so the query cannot be registered until further resets have deleted the rest.
WITH admitted AS (
  SELECT WHERE EXISTS (
    SELECT FROM queen.stream_query WHERE tenant = $2 AND name = $3 AND source_queue = $4
  ) OR (SELECT count(*) FROM queen.stream_query WHERE tenant = $2 AND source_queue = $4) < $8
), replaced AS (
  SELECT id FROM queen.stream_query, admitted
  WHERE $7::boolean AND tenant = $2 AND name = $3 AND (source_queue, config_hash) <> ($4, $6)
), cleared AS (
  DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM queen.stream_state WHERE query_id = (SELECT id FROM replaced)
    ORDER BY query_id, partition_id, key LIMIT $9::bigint
  ))
  RETURNING 1
)
INSERT INTO queen.stream_query AS query (id, tenant, name, source_queue, sink_queue, config_hash)
SELECT $1::bigint, $2, $3, $4, $5::text, $6 FROM admitted
ON CONFLICT (tenant, name) DO UPDATE SET
  source_queue = CASE WHEN $7 THEN $4 ELSE query.source_queue END,
  sink_queue = CASE WHEN $7 THEN $5 ELSE query.sink_queue END,
  config_hash = CASE WHEN (SELECT count(*) FROM cleared) = $9::bigint THEN ''
                     WHEN $7 THEN $6 ELSE query.config_hash END
RETURNING id, config_hash, source_queue = $4 AND config_hash = $6 AS matches,
  EXISTS (SELECT FROM replaced) AS was_reset
