-- Deletes up to $7 dead letters that match the filter $1 to $6 (tenant, queue, group,
-- partition, from, to). `matching` counts up to $7 + 1, which shows whether any remain.
WITH matching AS (
  SELECT id FROM queen.matching_dead_letters($1, $2, $3, $4, $5, $6, $7 + 1) AS matching (id)
), deleted AS (
  DELETE FROM queen.dead_letter AS letter
  WHERE letter.id = ANY (ARRAY(SELECT id FROM matching ORDER BY id LIMIT $7))
  RETURNING letter.id
)
SELECT (SELECT count(*) FROM deleted) AS deleted, (SELECT count(*) FROM matching) AS matching
