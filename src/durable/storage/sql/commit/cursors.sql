INSERT INTO queen.durable_cursor AS stored (group_id, partition_id, committed, batch_end, lease_until_us,
  held_until_us, settled_us, settled_count, retries, attempts, lease_id, isolated_end,
  delivered_us, acked_us, lease_s, last_error)
SELECT unnest($1::bigint[]), unnest($2::bigint[]), unnest($3::bigint[]), unnest($4::bigint[]),
  unnest($5::bigint[]), unnest($6::bigint[]), unnest($7::bigint[]), unnest($8::bigint[]),
  unnest($9::integer[]), unnest($10::integer[]), unnest($11::uuid[]), unnest($12::bigint[]),
  unnest($13::bigint[]), unnest($14::bigint[]), unnest($15::integer[]), unnest($16::text[])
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
  last_error = coalesce(excluded.last_error, CASE
    WHEN stored.committed = excluded.committed AND stored.delivered_us = excluded.delivered_us
    THEN stored.last_error END)
