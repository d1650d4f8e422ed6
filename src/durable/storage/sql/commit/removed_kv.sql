-- Deletes KV entries. Each key is looked up separately, which avoids a join with the table.
DELETE FROM queen.kv WHERE ctid = ANY (ARRAY(
  SELECT (SELECT ctid FROM queen.kv WHERE tenant = id.t AND namespace = id.s AND key = id.k)
  FROM unnest($1::uuid[], $2::text[], $3::text[]) AS id (t, s, k)
))
