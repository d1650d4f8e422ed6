-- Registers each group that pops by namespace or task on the matching queues that it has yet to join, at
-- the oldest message. This allocates ids, so no broker may run. The prototype's conversion runs it too.

-- Earlier releases stored conflation only with the queues that a group had joined.
UPDATE queen.durable_discovery AS d SET conflation = true
WHERE (d.tenant, d.group_name) IN (
  SELECT tenant, name FROM queen.durable_group GROUP BY tenant, name HAVING bool_and(conflation)
);

WITH missing AS (
  SELECT q.id AS queue_id, q.log_group, q.tenant, q.name AS queue, d.group_name, bool_or(d.conflation) AS conflation,
    row_number() OVER (PARTITION BY q.id ORDER BY d.group_name) AS rank
  FROM queen.durable_queue AS q
  CROSS JOIN LATERAL (VALUES (q.namespace, q.task), (q.namespace, ''), ('', q.task)) AS label (namespace, task)
  JOIN queen.durable_discovery AS d ON (d.tenant, d.namespace, d.task) = (q.tenant, label.namespace, label.task)
  WHERE q.id <> ALL (d.excepted) AND (d.patterns IS NULL OR q.name LIKE ANY (d.patterns))
    AND NOT EXISTS (SELECT FROM queen.durable_group WHERE tenant = q.tenant AND queue = q.name AND name = d.group_name)
  GROUP BY q.id, d.group_name
), admitted AS (
  SELECT missing.*, state.engine_us, state.next_id - 1 + row_number() OVER (PARTITION BY log_group ORDER BY queue_id, rank) AS id
  FROM missing JOIN queen.engine_state AS state USING (log_group)
  WHERE rank <= 4096 - (SELECT count(*) FROM queen.durable_group WHERE tenant = missing.tenant AND queue = missing.queue)
), registered AS (
  INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us, conflation)
  -- With an earlier time, queen.dead_letter_group would take the expiries before any group for a deleted group's.
  SELECT id, tenant, queue, group_name, 'all', greatest(engine_us, (extract(epoch FROM now()) * 1000000)::bigint), conflation
  FROM admitted
), allocated AS (
  UPDATE queen.engine_state AS state SET next_id = used.last_id + 1
  FROM (SELECT log_group, max(id) AS last_id FROM admitted GROUP BY log_group) AS used
  WHERE state.log_group = used.log_group
)
-- Messages that the other groups have consumed are pending again, and so can expire. The kind is
-- DueKind::ExpiredMessages, and the subjects are those of CheckSubject.
INSERT INTO queen.expiry_check (log_group, kind, due_us, queue_id, tenant, subject, name)
SELECT q.log_group, 2, greatest(state.engine_us, q.created_us), q.id, q.tenant, ttl.subject, q.name
FROM queen.durable_queue AS q JOIN queen.engine_state AS state USING (log_group)
CROSS JOIN LATERAL (VALUES
  ('{"rewound_partitions":{"after":""}}', (q.options->>'has_message_ttl')::boolean),
  ('{"partitions":{"after":""}}', coalesce(q.options->>'message_ttl_ms', q.options->>'policy_ttl_ms') IS NOT NULL
    OR (q.options->>'max_wait_s')::bigint > 0)
) AS ttl (subject, is_used)
WHERE ttl.is_used AND q.id IN (SELECT queue_id FROM admitted)
ON CONFLICT DO NOTHING;
