-- Writes the cursors that updated_cursors.sql did not: new ones, and those that another transaction
-- has changed since this statement began.
INSERT INTO queen.durable_cursor AS stored (group_id, partition_id, committed, batch_end, lease_until_us,
  held_until_us, settled_us, settled_count, retries, attempts, lease_id, isolated_end,
  delivered_us, acked_us, lease_s, last_error, expired_leases, earlier_deliveries)
SELECT * FROM cursors
WHERE (group_id, partition_id) NOT IN (SELECT group_id, partition_id FROM updated_cursors)
ON CONFLICT (group_id, partition_id) DO UPDATE SET
  committed = excluded.committed,
  batch_end = excluded.batch_end,
  lease_until_us = excluded.lease_until_us,
  held_until_us = excluded.held_until_us,
  settled_us = excluded.settled_us,
  settled_count = excluded.settled_count,
  retries = excluded.retries,
  attempts = excluded.attempts,
  lease_id = excluded.lease_id,
  isolated_end = excluded.isolated_end,
  delivered_us = excluded.delivered_us,
  acked_us = excluded.acked_us,
  lease_s = excluded.lease_s,
  expired_leases = excluded.expired_leases,
  earlier_deliveries = excluded.earlier_deliveries,
  last_error = coalesce(excluded.last_error, CASE
    WHEN stored.committed = excluded.committed AND stored.delivered_us = excluded.delivered_us
    THEN stored.last_error END)
