#!/usr/bin/env bash
# Runs three brokers under full load from all libraries, with restarts, kills and cut links, and
# checks what the clients saw. After a failure, it keeps the logs and the history. Cutting links
# needs root or unprivileged user namespaces.
#
#   bash tests/soak/run.sh [OPTION VALUE]...
#
#   --broker       broker executable (default: build it in release mode)
#   --minutes      duration of the load (default: 30)
#   --clients      the number of clients of each kind (default: 2; an upgrade has one per release)
#   --port         the first of the brokers' three ports (default: 31000)
#   --old-broker   instead of the faults, makes a rolling upgrade from this executable, and goes back
#   --old-sources  the source tree with the libraries of that release (default: this one)
#   --logs         a directory that gets a copy of the logs; it is created if it is missing
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../../tuning/prerequisites.sh"

broker="" minutes=30 clients=2 port=31000 old_broker="" old_sources=. logs=""
while [ $# -gt 0 ]; do
  case $1=${2:-} in
    --broker=?*) broker=$(realpath "$2") ;;
    --old-broker=?*) old_broker=$(realpath "$2") ;;
    --old-sources=?*) old_sources=$(realpath "$2") ;;
    --logs=?*) logs=$(realpath -m "$2") ;;
    --minutes=[0-9]*) minutes=$2 ;;
    --clients=[1-9]*) clients=$2 ;;
    --port=[1-9]*) port=$2 ;;
    *) say "invalid argument: ${*:1:2}; see the top of tests/soak/run.sh for usage" && exit 2 ;;
  esac
  shift 2
done
if [ -n "$logs" ]; then mkdir -p "$logs"; fi
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

require_rust
require_postgresql
require_programs python3
require_node
if [ -z "$broker" ]; then
  cargo build --release --locked --bin queen
  broker=$target_dir/release/queen
fi

# build_clients SOURCES TARGET_DIR
build_clients() (
  cd "$1"
  CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_PROFILE_DEV_DEBUG=false cargo build --locked -p queen-soak --target-dir "$2"
  # Older releases have their manifest beside the library.
  [ -f package.json ] || cd clients/javascript
  npm install --loglevel=error --no-package-lock --no-audit --no-fund
)

build_clients . "$target_dir/soak"
upgrade=() private_network=()
if [ -n "$old_broker" ]; then
  build_clients "$old_sources" "$old_sources/target/soak"
  upgrade=(--old-broker "$old_broker" --old-sources "$old_sources"
    --old-rust-client "$old_sources/target/soak/debug/soak-client")
else
  require_programs ip:iproute2 unshare:util-linux socat
  private_network=(unshare --net --mount)
  if [ "$(id -u)" -ne 0 ]; then private_network+=(--map-root-user); fi
fi
python=${QUEEN_TEST_PYTHON:-$target_dir/soak/venv/bin/python}
if [ -z "${QUEEN_TEST_PYTHON:-}" ]; then
  require_venv
  python3 -m venv "$target_dir/soak/venv"
  "$python" -m pip install --quiet --disable-pip-version-check --editable clients/python
fi

dir=$(mktemp -d)
chmod 711 "$dir"
mkdir -m 700 "$dir/postgresql"
# PostgreSQL does not run as root.
unprivileged=()
if [ "$(id -u)" -eq 0 ]; then
  unprivileged=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)
  chown nobody "$dir/postgresql"
fi

pg_ctl() {
  (cd / && "${unprivileged[@]}" "$(postgresql_bin_dir)/pg_ctl" --silent --pgdata "$dir/postgresql" "$@")
}

clean_up() {
  local status=$?
  if pg_ctl status >/dev/null 2>&1; then pg_ctl stop --mode immediate; fi
  if [ -n "$logs" ]; then cp "$dir"/*.log "$logs"; fi
  if [ "$status" -eq 0 ]; then rm -rf "$dir"; else say "the logs and the history are in $dir"; fi
}
trap clean_up EXIT

pg_ctl initdb -o '--username queen --auth trust --encoding UTF8 --no-locale --no-sync'
pg_ctl start -o "-h '' -p 5432 -k '$dir/postgresql'" >"$dir/postgresql.log" 2>&1
say "running in $dir"
"${private_network[@]}" env -u DATABASE_URL -u QUEEN_ADVERTISE_ADDR no_proxy='*' \
  PG_HOST="$dir/postgresql" PG_PORT=5432 PG_USER=queen PG_DATABASE=postgres \
  "$python" -B tests/soak/soak.py --dir "$dir" --broker "$broker" --port "$port" --minutes "$minutes" --clients "$clients" \
  --rust-client "$target_dir/soak/debug/soak-client" --node "${QUEEN_TEST_NODE:-node}" "${upgrade[@]}"
