-- The brokers whose heartbeat connection is open.
SELECT broker.address, broker.version
FROM queen.broker
JOIN pg_stat_activity AS activity ON activity.pid = broker.backend_pid
WHERE broker.server_started_at = pg_postmaster_start_time() AND activity.datname = current_database()
ORDER BY broker.address
