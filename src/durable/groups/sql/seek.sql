-- Moves group $2 of tenant $1 in queue $3, in partition $4 or in all partitions if $4 is NULL.
-- The target is the first message accepted at or after time $5, or offset $6 clamped to the retained
-- range, or the end if both are NULL. Leases and retry counts are cleared. An unknown group is
-- registered with id $7, unless no partition matches. Partitions in which expired messages may become
-- pending get an expiry check of kind $8, which makes the engine examine them at time $9.
-- Messages accepted after that time are never skipped. If $10, an unknown group is refused instead.
WITH existing_group AS (
  SELECT id FROM queen.durable_group WHERE tenant = $1 AND queue = $3 AND name = $2
), refusal AS (
  SELECT WHERE $10::boolean AND NOT EXISTS (TABLE existing_group)
), target AS MATERIALIZED (
  SELECT part.id, part.queue_id, part.expired IS NOT NULL AS uses_expiry,
         CASE WHEN $5::bigint IS NOT NULL THEN queen.durable_offset_at(part.id, least($5::bigint, $9::bigint + 1))
         ELSE least(
           coalesce((
             SELECT segment.base_offset + segment.count FROM queen.durable_segment AS segment
             WHERE segment.partition_id = part.id AND segment.created_us <= $9
             ORDER BY segment.base_offset DESC LIMIT 1
           ), 0),
           greatest($6::bigint, CASE WHEN $6::bigint IS NOT NULL THEN (
             SELECT queen.first_offset(base_offset, count, hashes, payload) FROM queen.durable_segment AS segment
             WHERE segment.partition_id = part.id ORDER BY segment.base_offset LIMIT 1
           ) END)
         ) END AS new_offset
  FROM (SELECT id FROM queen.durable_queue WHERE tenant = $1 AND name = $3) AS owner
  CROSS JOIN LATERAL (
    -- With OR instead of UNION, the generic plan would read every partition to find one.
    SELECT * FROM queen.durable_partition WHERE queue_id = owner.id AND $4::text IS NULL
    UNION ALL
    SELECT * FROM queen.durable_partition WHERE queue_id = owner.id AND name = $4
    OFFSET 0
  ) AS part
  WHERE NOT EXISTS (TABLE refusal)
), new_group AS (
  INSERT INTO queen.durable_group (id, tenant, queue, name, mode, from_us, created_us)
  SELECT $7, $1, $3, $2, CASE WHEN $5 IS NOT NULL THEN 'from' WHEN $6 IS NOT NULL THEN 'all' ELSE 'new' END,
         $5, queen.now_us()
  WHERE EXISTS (SELECT FROM target) AND NOT EXISTS (SELECT FROM existing_group)
  RETURNING id
), moved AS (
  INSERT INTO queen.durable_cursor (group_id, partition_id, committed, batch_end)
  SELECT (SELECT id FROM existing_group UNION ALL SELECT id FROM new_group),
         target.id, target.new_offset, target.new_offset
  FROM target
  ON CONFLICT (group_id, partition_id) DO UPDATE
  SET committed = excluded.committed, batch_end = excluded.batch_end,
      lease_id = NULL, lease_until_us = 0, held_until_us = 0, retries = 0, attempts = 0, isolated_end = 0,
      earlier_deliveries = NULL
  RETURNING 1
), checks AS (
  -- The subject must equal the serialized form of CheckSubject::Rewound, by which it is deleted.
  INSERT INTO queen.expiry_check (kind, due_us, queue_id, subject, tenant, name)
  SELECT $8, $9, queue_id, format('{"rewound":{"partition_id":%s,"start":%s}}', id, new_offset), $1, $3
  FROM target WHERE uses_expiry AND coalesce($5, $6) IS NOT NULL
  ON CONFLICT DO NOTHING
)
SELECT count(*) AS partitions, EXISTS (TABLE refusal) AS is_refused FROM moved
