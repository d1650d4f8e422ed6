-- Session settings that override server, database and role defaults.
-- $1, $2 and $3 are the statement, lock and idle-in-transaction timeouts in milliseconds.
SELECT set_config('client_min_messages', 'warning', false),
       set_config('search_path', 'pg_catalog', false),
       set_config('statement_timeout', $1, false),
       set_config('lock_timeout', $2, false),
       set_config('idle_in_transaction_session_timeout', $3, false),
       -- Sessions are long-lived. Older servers lack these settings, hence the lookup.
       (SELECT count(set_config(name, '0', false)) FROM pg_settings
        WHERE name IN ('idle_session_timeout', 'transaction_timeout')),
       -- Triggers must fire, or changes to the broker's catalog tables would not advance
       -- `queen.revision`. Setting this needs a privilege, so do it only when necessary.
       CASE current_setting('session_replication_role') WHEN 'origin' THEN NULL
       ELSE set_config('session_replication_role', 'origin', false) END,
       set_config('default_transaction_isolation', 'read committed', false),
       set_config('jit', 'off', false),
       -- Planning takes longer than executing these statements, so plans are cached. Force index
       -- scans, so that a plan made for an empty table still works when it is large.
       set_config('plan_cache_mode', 'force_generic_plan', false),
       set_config('enable_seqscan', 'off', false),
       set_config('enable_bitmapscan', 'off', false),
       -- A batch never looks up a key twice, so Memoize (PostgreSQL 14+) only adds overhead.
       (SELECT count(set_config(name, 'off', false)) FROM pg_settings WHERE name = 'enable_memoize'),
       -- Commits must be durable. Keep remote_apply, which is stricter than on.
       set_config(
         'synchronous_commit',
         CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END,
         false
       )
