-- Lists the former members whose spools have not been replayed, and deletes the other reports of
-- former members.
WITH departed AS (
  SELECT r.identity, r.broker, r.address, r.end_position,
         least(r.messages, r.end_position - coalesce(s.stored, 0)) AS messages
  FROM queen.spool_report r
  LEFT JOIN queen.durable_spool s ON s.identity = r.identity
  WHERE NOT EXISTS (SELECT FROM queen.broker b WHERE b.incarnation = r.broker)
), replayed AS (
  DELETE FROM queen.spool_report r USING departed d
  WHERE r.identity = d.identity AND r.end_position = d.end_position AND d.messages <= 0
  RETURNING set_config('synchronous_commit', 'off', true)
)
SELECT broker, address, sum(messages)::bigint AS messages
FROM departed
WHERE messages > 0
GROUP BY broker, address
ORDER BY broker
