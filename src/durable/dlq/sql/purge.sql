-- Deletes the oldest $2 of the dead letters with ids $1.
WITH deleted AS (
  DELETE FROM queen.dead_letter AS letter
  WHERE letter.id = ANY (ARRAY(SELECT id FROM unnest($1::bigint[]) AS id ORDER BY id LIMIT $2::integer))
  RETURNING letter.id
)
SELECT count(*) FROM deleted
