#!/usr/bin/env bash
# The database of `cluster.sh --patroni`, which sources this file: one etcd member, and three
# PostgreSQL servers under Patroni. Commits always wait for one standby, so the second standby lets
# them continue after a failover.
#
# Everything listens on loopback, without authentication. With cluster.sh's port as P, etcd uses P+4
# and P+5, the servers P+6 to P+8, and their Patroni APIs P+9 to P+11.
set -euo pipefail

# Debian enables the service of a new package, and starts that of etcd. Services that were already
# installed are left alone.
require_patroni() {
  if ! command -v etcd >/dev/null; then
    apt_install etcd-server
    as_root service etcd stop
    as_root update-rc.d etcd disable
  fi
  if ! command -v patroni >/dev/null; then
    apt_install patroni python3-etcd
    as_root update-rc.d patroni disable
  fi
}

# start_unprivileged NAME COMMAND...
# Starts a background job in the new directory NAME.
start_unprivileged() {
  make_private_dir "$dir/$1"
  (cd "$dir/$1" && HOME=$PWD exec "${unprivileged[@]}" "${@:2}") >"$dir/$1.log" 2>&1 &
}

start_etcd() {
  local clients=http://127.0.0.1:$((port + 4)) peers=http://127.0.0.1:$((port + 5))
  start_unprivileged etcd etcd --data-dir data --initial-cluster "default=$peers" \
    --listen-client-urls "$clients" --advertise-client-urls "$clients" \
    --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers"
  wait_until_ready etcd $! $((port + 4)) /health
}

# Prints the configuration of server $1.
patroni_config() {
  local server=127.0.0.1:$((port + 5 + $1)) api=127.0.0.1:$((port + 8 + $1))
  cat <<END
scope: queen
name: server$1
restapi: {listen: "$api", connect_address: "$api"}
etcd3: {host: "127.0.0.1:$((port + 4))"}
watchdog: {mode: "off"}
bootstrap:
  initdb: [{encoding: UTF8}, no-locale, no-sync]
  dcs:
    # A standby is promoted when the primary's lease in etcd has not been renewed for this long.
    ttl: 20
    loop_wait: 2
    retry_timeout: 5
    # Promotes only the synchronous standby, and never falls back to asynchronous commits.
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql: {use_pg_rewind: true}
postgresql:
  listen: "$server"
  connect_address: "$server"
  bin_dir: "$(postgresql_bin_dir)"
  data_dir: "$dir/patroni-$1/data"
  pgpass: "$dir/patroni-$1/pgpass"
  authentication: {superuser: {username: queen}, replication: {username: replicator}}
  basebackup: [{checkpoint: fast}]
  pg_hba: [host all all 127.0.0.1/32 trust, host replication all 127.0.0.1/32 trust]
  # A killed server then leaves no files outside its directory.
  parameters: {unix_socket_directories: "", dynamic_shared_memory_type: mmap}
END
}

# start_patroni_server NUMBER ROLE
start_patroni_server() {
  patroni_config "$1" >"$dir/patroni-$1.yml"
  chmod 644 "$dir/patroni-$1.yml"
  start_unprivileged "patroni-$1" patroni "$dir/patroni-$1.yml"
  wait_until_ready "Patroni $1 ($2)" $! $((port + 8 + $1)) "/$2"
}

# Sets `database_env` and `primary_pids`.
start_patroni() {
  local hosts=127.0.0.1:$((port + 6)),127.0.0.1:$((port + 7)),127.0.0.1:$((port + 8))
  start_etcd
  start_patroni_server 1 primary
  primary_pids="$! $(head -n 1 "$dir/patroni-1/data/postmaster.pid")"
  start_patroni_server 2 synchronous
  start_patroni_server 3 replica
  database_env=("DATABASE_URL=postgres://queen@$hosts/postgres?target_session_attrs=read-write")
}
