#!/usr/bin/env bash
# Starts a temporary cluster on this machine: PostgreSQL, three brokers and a load balancer.
# Ctrl-C stops it and deletes its data.
#
#   bash tuning/cluster.sh [--patroni] [--proxy haproxy|nginx] [--port PORT] [--broker PATH] [-- COMMAND...]
#
#   --patroni  replicate PostgreSQL under Patroni and etcd, on eight more ports (see patroni.sh)
#   --proxy    the load balancer, installed if it is missing (default: haproxy)
#   --port     its port (default: 6632); the brokers use the next three
#   --broker   broker executable (default: build it in release mode)
#   COMMAND    run this, then stop and exit with its status. It receives QUEEN_URL, and the brokers'
#              process ids in QUEEN_CLUSTER_PIDS. With --patroni, QUEEN_PRIMARY_PIDS has those of the
#              primary's Patroni and postmaster. QUEEN_CLUSTER_DIR has the logs and HAProxy's socket.
#
# The brokers inherit the environment (QUEEN_SHARDS, QUEEN_LOG_GROUPS, ...).
set -euo pipefail
tuning=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$tuning/prerequisites.sh"
source "$tuning/patroni.sh"
PATH=$PATH:/usr/sbin

readonly start_timeout_s=60
proxy=haproxy port=6632 broker="" broker_pids=()
database=postgresql more_ports=3 database_env=() primary_pids=""

fail() {
  say "$1"
  exit 1
}

while [ $# -gt 0 ] && [ "$1" != -- ]; do
  case $1=${2:-} in
    --patroni=*)
      database=patroni more_ports=11
      shift
      continue
      ;;
    --proxy=haproxy | --proxy=nginx) proxy=$2 ;;
    --port=[1-9]*) port=$2 ;;
    --broker=?*) broker=$2 ;;
    *) fail "invalid argument: ${*:1:2}; see the top of tuning/cluster.sh for usage" ;;
  esac
  shift 2
done
command=("${@:2}")

# PostgreSQL does not run as root.
unprivileged=()
if [ "$(id -u)" -eq 0 ]; then unprivileged=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups); fi

make_private_dir() {
  mkdir -m 700 "$1"
  if [ "$(id -u)" -eq 0 ]; then chown nobody "$1"; fi
}

# pg_ctl DATA_DIR ARGUMENT...
pg_ctl() {
  (cd / && "${unprivileged[@]}" "$(postgresql_bin_dir)/pg_ctl" --silent --pgdata "$@")
}

# The server listens only on a socket in its private directory.
start_postgresql() {
  make_private_dir "$dir/postgresql"
  pg_ctl "$dir/postgresql" initdb -o '--username queen --auth trust --encoding UTF8 --no-locale --no-sync'
  pg_ctl "$dir/postgresql" start -o "-h '' -p 5432 -k '$dir/postgresql'" >"$dir/postgresql.log" 2>&1
  database_env=(PG_HOST="$dir/postgresql" PG_PORT=5432 PG_USER=queen PG_DATABASE=postgres)
}

# get PORT PATH
get() {
  curl --silent --fail --noproxy '*' --max-time 5 "http://127.0.0.1:$1$2"
}

# wait_until_ready NAME PID PORT [PATH]
wait_until_ready() {
  local deadline=$((SECONDS + start_timeout_s))
  until get "$3" "${4:-/readyz}" >/dev/null; do
    kill -0 "$2" 2>/dev/null || fail "$1 exited during startup"
    [ "$SECONDS" -lt "$deadline" ] || fail "$1 was not ready within $start_timeout_s s"
    sleep 0.1
  done
  say "$1: http://127.0.0.1:$3, process $2"
}

# The brokers share the CPUs, so they neither pin their threads nor busy-poll.
start_broker() {
  env -u DATABASE_URL -u QUEEN_ADVERTISE_ADDR PORT=$((port + $1)) QUEEN_BIND_ADDR=127.0.0.1 \
    "${database_env[@]}" QUEEN_DURABLE=on QUEEN_DATA_DIR="$dir/broker-$1" QUEEN_PIN=off QUEEN_SPIN_US=0 \
    "$broker" >"$dir/broker-$1.log" 2>&1 &
  broker_pids+=($!)
  wait_until_ready "broker $1" $! $((port + $1))
}

# Waits until broker $1 reaches all members. Returns at once if the route needs a token.
wait_for_peers() {
  local members deadline=$((SECONDS + start_timeout_s))
  while members=$(get $((port + $1)) /api/v1/cluster) && ! [[ $members =~ (\"reachable\":true.*){3} ]]; do
    [ "$SECONDS" -lt "$deadline" ] || fail "broker $1 cannot reach its peers: $members"
    sleep 0.1
  done
}

# Prints a configuration file with this cluster's ports.
with_ports() {
  local index edits=()
  for index in 0 1 2 3; do edits+=(-e "s/:$((6632 + index))/:$((port + index))/;t"); done
  sed "${edits[@]}" "$tuning/$1"
}

run_haproxy() {
  # Only root can change the user.
  with_ports haproxy.cfg | sed -E "/^ *(user|group) /d; s|/run/|$dir/|" >"$dir/haproxy.cfg"
  exec haproxy -db -f "$dir/haproxy.cfg"
}

run_nginx() {
  cat >"$dir/nginx.conf" <<END
daemon off;
pid nginx.pid;
error_log stderr;
events { worker_connections 4096; }
http {
$(printf '%s_temp_path nginx;\n' client_body proxy fastcgi uwsgi scgi)
$(with_ports nginx.conf)
}
END
  exec nginx -p "$dir" -c nginx.conf
}

clean_up() {
  local status=$? pid data
  set +e
  trap '' INT TERM HUP
  if [ "$status" -ne 0 ] && [ "$status" -lt 128 ]; then tail -n 20 "$dir"/*.log >&2; fi
  # SIGCONT is for brokers that were frozen to try out a failure.
  for pid in $(jobs -p); do kill -CONT "$pid" && kill "$pid"; done 2>/dev/null
  wait
  for data in "$dir/postgresql" "$dir"/patroni-*/data; do
    if pg_ctl "$data" status >/dev/null 2>&1; then pg_ctl "$data" stop --mode immediate; fi
  done
  rm -rf "$dir"
  exit "$status"
}

for needed in $(seq "$port" $((port + more_ports))); do
  if (: <>"/dev/tcp/127.0.0.1/$needed") 2>/dev/null; then fail "port $needed is in use; choose another --port"; fi
done
require_programs curl "$proxy"
require_postgresql
if [ "$database" = patroni ]; then require_patroni; fi
if [ -z "$broker" ]; then
  require_rust
  (cd "$tuning/.." && cargo build --release --locked --bin queen)
  broker=$target_dir/release/queen
fi

dir=$(mktemp -d)
chmod 711 "$dir"
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP
"start_$database"
for index in 1 2 3; do start_broker "$index"; done
for index in 1 2 3; do wait_for_peers "$index"; done
"run_$proxy" >"$dir/$proxy.log" 2>&1 &
proxy_pid=$!
wait_until_ready "$proxy" "$proxy_pid" "$port"

if [ ${#command[@]} -gt 0 ]; then
  QUEEN_URL=http://127.0.0.1:$port QUEEN_CLUSTER_PIDS=${broker_pids[*]} QUEEN_PRIMARY_PIDS=$primary_pids \
    QUEEN_CLUSTER_DIR=$dir "${command[@]}"
else
  say "the logs are in $dir; press Ctrl-C to stop the cluster"
  wait "$proxy_pid"
fi
