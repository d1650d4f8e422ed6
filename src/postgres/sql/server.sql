-- The server properties that `check_server` verifies on every new connection.
SELECT current_setting('server_version_num')::integer AS version,
       current_setting('server_encoding') AS encoding,
       current_setting('fsync') = 'on' AS fsync,
       pg_is_in_recovery() AS is_standby
