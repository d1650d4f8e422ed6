-- Retention keeps the rows of the $2 greatest identities. If that many are greater than $1, its row
-- may have been deleted, and the result is $3.
SELECT coalesce(
  (SELECT stored FROM queen.durable_spool WHERE identity = $1),
  (SELECT $3::bigint FROM queen.durable_spool WHERE identity > $1
   ORDER BY identity OFFSET $2::bigint - 1 LIMIT 1),
  0)
