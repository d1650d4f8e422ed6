-- Updates the cursors that exist.
--
-- While another session holds a snapshot, the index keeps an entry for every page with an old
-- version of the row. ON CONFLICT and a lookup by equality visit them oldest first. BETWEEN allows a
-- backward scan, which starts at the last page, where the live version usually is.
UPDATE queen.durable_cursor AS stored SET
  committed = new.committed,
  batch_end = new.batch_end,
  lease_until_us = new.lease_until_us,
  held_until_us = new.held_until_us,
  settled_us = new.settled_us,
  settled_count = new.settled_count,
  retries = new.retries,
  attempts = new.attempts,
  lease_id = new.lease_id,
  isolated_end = new.isolated_end,
  delivered_us = new.delivered_us,
  acked_us = new.acked_us,
  lease_s = new.lease_s,
  expired_leases = new.expired_leases,
  earlier_deliveries = new.earlier_deliveries,
  last_error = coalesce(new.last_error, CASE
    WHEN stored.committed = new.committed AND stored.delivered_us = new.delivered_us
    THEN stored.last_error END)
FROM cursors AS new
WHERE stored.ctid = (
  SELECT ctid FROM queen.durable_cursor
  WHERE group_id = new.group_id AND partition_id BETWEEN new.partition_id AND new.partition_id
  ORDER BY partition_id DESC LIMIT 1
)
RETURNING stored.group_id, stored.partition_id
