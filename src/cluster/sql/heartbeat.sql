-- Records a heartbeat of broker $1 and returns one row per member, or none if $1 is not a member.
-- With $4 the commit waits for the synchronous standbys. WAL is replicated in order, so they then
-- also have the view that was returned.
WITH heartbeat AS (
  UPDATE queen.broker
  SET heartbeats = heartbeats + 1, can_lead = $2, error = $3, backend_pid = pg_backend_pid(),
      server_started_at = pg_postmaster_start_time(), is_stopping = $5
  WHERE incarnation = $1
  RETURNING set_config('synchronous_commit', CASE WHEN $4 THEN 'on' ELSE 'off' END, true)
)
SELECT c.view_version, c.secret, b.incarnation, b.address, b.heartbeats, b.can_lead, b.error,
       c.joins, b.number, b.version, b.is_stopping, b.is_excluded, l.log_groups,
       CASE WHEN b.incarnation <> $1 THEN
         b.server_started_at <> pg_postmaster_start_time()
         OR NOT EXISTS (SELECT FROM pg_stat_get_activity(b.backend_pid))
       ELSE false END AS is_disconnected,
       EXISTS (
         SELECT FROM queen.spool_report r
         WHERE NOT EXISTS (SELECT FROM queen.broker m WHERE m.incarnation = r.broker)
       ) AS has_departed
FROM heartbeat, queen.cluster c, queen.broker b
CROSS JOIN LATERAL (
  SELECT ARRAY(SELECT log_group FROM queen.leader WHERE broker = b.incarnation) AS log_groups
) l
ORDER BY b.number
