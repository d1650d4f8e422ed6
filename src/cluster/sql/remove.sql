-- Removes the brokers $1 and ends their leadership, if the view still has version $2 (NULL: any).
WITH next_view AS (
  UPDATE queen.cluster SET view_version = view_version + 1
  WHERE view_version = coalesce($2, view_version)
  RETURNING set_config('synchronous_commit', 'off', true)
), removed AS (
  DELETE FROM queen.broker USING next_view WHERE incarnation = ANY ($1) RETURNING incarnation
)
UPDATE queen.leader SET broker = NULL FROM removed WHERE broker = incarnation
