-- Deletes up to $2 tombstones (records of deleted declarations) older than $1 seconds, and records
-- their highest revision. A broker at an earlier revision must reload the whole catalog.
WITH deleted AS (
  DELETE FROM queen.ephemeral_queue_removed WHERE (tenant, queue) IN (
    SELECT tenant, queue FROM queen.ephemeral_queue_removed
    WHERE removed_at < now() - $1 * interval '1 second'
    ORDER BY revision LIMIT $2
  ) RETURNING revision
)
UPDATE queen.revision
SET purged = greatest(purged, (SELECT max(revision) FROM deleted))
WHERE EXISTS (SELECT FROM deleted)
