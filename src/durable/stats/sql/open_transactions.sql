-- Lists the transactions that keep VACUUM from removing dead rows in this database. Autovacuum, which
-- has no user, does not. Without pg_read_all_stats, the age is NULL for sessions of other roles.
SELECT lock.virtualxid AS id,
       (extract(epoch FROM clock_timestamp() - session.xact_start) * 1e6)::bigint AS age_us
FROM pg_stat_activity AS session
JOIN pg_locks AS lock ON lock.pid = session.pid AND lock.locktype = 'virtualxid' AND lock.granted
WHERE session.pid <> pg_backend_pid() AND session.usesysid IS NOT NULL
  AND (session.backend_xid IS NOT NULL
       OR session.backend_xmin IS NOT NULL AND session.datname = current_database())
