-- Creates a stream query, or returns the one with this name. If its source or hash differs and $7
-- (reset) is true, replaces them and deletes its state. If they match, the state is kept, so a
-- client can set $7 at every start.
WITH replaced AS (
  SELECT id FROM queen.stream_query
  WHERE $7::boolean AND tenant = $2 AND name = $3 AND (source_queue, config_hash) <> ($4, $6)
), cleared AS (
  DELETE FROM queen.stream_state WHERE query_id = (SELECT id FROM replaced)
)
INSERT INTO queen.stream_query AS query (id, tenant, name, source_queue, sink_queue, config_hash)
VALUES ($1, $2, $3, $4, $5, $6)
ON CONFLICT (tenant, name) DO UPDATE SET
  source_queue = CASE WHEN $7 THEN $4 ELSE query.source_queue END,
  sink_queue = CASE WHEN $7 THEN $5 ELSE query.sink_queue END,
  config_hash = CASE WHEN $7 THEN $6 ELSE query.config_hash END
RETURNING id, config_hash, source_queue = $4 AND config_hash = $6 AS matches,
  EXISTS (SELECT FROM replaced) AS was_reset
