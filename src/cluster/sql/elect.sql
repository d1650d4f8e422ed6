-- Makes broker $1 the leader of log group $3 if the view still has version $2,
-- so only one candidate wins.
WITH next_view AS (
  UPDATE queen.cluster SET view_version = view_version + 1
  WHERE view_version = $2
  RETURNING set_config('synchronous_commit', 'off', true)
)
INSERT INTO queen.leader (log_group, broker)
SELECT $3, $1 FROM next_view
ON CONFLICT (log_group) DO UPDATE SET broker = excluded.broker
