-- The addresses of the brokers whose heartbeat connection is open, or null if there is none.
SELECT string_agg(broker.address, ', ' ORDER BY broker.address)
FROM queen.broker
JOIN pg_stat_activity AS activity ON activity.pid = broker.backend_pid
WHERE broker.server_started_at = pg_postmaster_start_time() AND activity.datname = current_database()
