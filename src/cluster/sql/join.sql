-- Adds broker $1 of version $4 at address $2. The first broker stores $3 as the cluster secret.
WITH next_view AS (
  INSERT INTO queen.cluster AS c (view_version, secret) VALUES (1, $3)
  ON CONFLICT (singleton) DO UPDATE SET view_version = c.view_version + 1, joins = c.joins + 1
  RETURNING joins, set_config('synchronous_commit', 'off', true)
)
INSERT INTO queen.broker (incarnation, address, version, number)
SELECT $1, $2, $4, joins FROM next_view
ON CONFLICT (incarnation) DO NOTHING
