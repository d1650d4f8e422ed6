-- Broker $1 stores its own spool reports and those that it has received from peers. The latter may
-- be outdated, so they replace only a report with fewer entries.
INSERT INTO queen.spool_report AS earlier (identity, broker, address, end_position, messages)
SELECT DISTINCT ON (identity) identity, broker, address, end_position, messages
FROM unnest($2::uuid[], $3::text[], $4::text[], $5::bigint[], $6::bigint[])
  AS report (identity, broker, address, end_position, messages)
ORDER BY identity, end_position DESC, broker = $1::text DESC
ON CONFLICT (identity) DO UPDATE
SET broker = excluded.broker, address = excluded.address, end_position = excluded.end_position,
    messages = excluded.messages
WHERE excluded.end_position > earlier.end_position
   OR (excluded.end_position = earlier.end_position AND excluded.broker = $1::text)
RETURNING set_config('synchronous_commit', 'off', true)
