-- Keeps the rows of the $1 greatest identities, which are the most recent.
DELETE FROM queen.durable_spool
WHERE identity < (
  SELECT identity FROM queen.durable_spool ORDER BY identity DESC OFFSET $1::bigint - 1 LIMIT 1)
