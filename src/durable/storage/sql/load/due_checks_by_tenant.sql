-- Each tenant's earliest expiry checks of kind $1 that are due between times $2 and $3, in the queues
-- with ids after $4 and up to $5. The tenants share $6 rows equally. The comparison with 0 selects
-- the index.
WITH waiting AS (
  SELECT id, tenant, count(*) OVER (PARTITION BY tenant) AS queues FROM queen.durable_queue AS owner
  WHERE id > $4 AND id <= $5 AND queen.log_group() = (
    SELECT log_group FROM queen.expiry_check
    WHERE queue_id = owner.id AND queue_id <> 0 AND due_us >= $2 AND due_us <= $3
    ORDER BY due_us LIMIT 1
  )
)
SELECT own.* FROM waiting CROSS JOIN LATERAL (
  SELECT kind, due_us, queue_id, tenant, subject, name FROM queen.expiry_check
  WHERE queue_id = waiting.id AND queue_id <> 0 AND due_us >= $2 AND due_us <= $3
  ORDER BY due_us
  LIMIT greatest(1, $6::bigint / (SELECT count(DISTINCT tenant) FROM waiting) / waiting.queues)
) AS own
WHERE own.kind = $1
ORDER BY row_number() OVER (PARTITION BY own.tenant ORDER BY due_us) LIMIT $6::bigint
