-- Deletes stream state. Each key is looked up separately, which avoids a join with the table.
DELETE FROM queen.stream_state WHERE ctid = ANY (ARRAY(
  SELECT (SELECT ctid FROM queen.stream_state WHERE query_id = id.q AND partition_id = id.p AND key = id.k)
  FROM unnest($1::bigint[], $2::bigint[], $3::bytea[]) AS id (q, p, k)
))
