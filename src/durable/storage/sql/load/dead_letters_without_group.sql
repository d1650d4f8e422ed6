-- Of the dead letters $2 of tenant $1, those that are older than the group that they name.
SELECT letter.id
FROM unnest($2::bigint[]) AS page (id)
CROSS JOIN LATERAL (
  SELECT id, queue_id, group_name, failed_us FROM queen.dead_letter WHERE id = page.id OFFSET 0
) AS letter
CROSS JOIN LATERAL (SELECT name FROM queen.dead_letter_owner WHERE id = letter.queue_id OFFSET 0) AS owner
WHERE letter.failed_us < (
  SELECT created_us FROM queen.durable_group WHERE tenant = $1 AND queue = owner.name AND name = letter.group_name
)
