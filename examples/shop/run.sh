#!/usr/bin/env bash
# Without arguments, installs what is missing and runs the whole shop until Ctrl-C.
# With quotes, advice, shipping or orders, adds such a worker to the running shop. With `load [RATE]`, calls it.
#
# Settings: SHOP_PORT (8000), PORT of the broker (6632), SHOP_BROKER (a program to use instead of building one),
# SHOP_HOLD_S (20), and SHOP_DIR for the settings and process ids of the running shop (target/shop).
set -euo pipefail
[ -z "${SHOP_BROKER:-}" ] || SHOP_BROKER=$(realpath -e "$SHOP_BROKER")
source "$(dirname "${BASH_SOURCE[0]}")/../../tuning/prerequisites.sh"
SHOP_DIR=$(realpath -m "${SHOP_DIR:-$target_dir/shop}")
cd "$checkout/examples/shop"
export SHOP_DIR no_proxy=127.0.0.1,${no_proxy:-${NO_PROXY:-}}
unset QUEEN_TENANT
pids=()

# start COMMAND...: in a session of its own, so that Ctrl-C reaches only this script.
start() {
  setsid "$@" &
  pids+=($!)
}

is_running() {
  grep -qx "$1" <<<"$(jobs -pr)"
}

# Stops one process at a time, newest first, so that each can finish its calls.
stop() {
  trap '' INT TERM HUP
  local index
  for ((index = ${#pids[@]} - 1; index >= 0; index--)); do
    if is_running "${pids[index]}"; then
      kill "${pids[index]}"
      wait "${pids[index]}" || continue
    fi
  done
}

# wait_until COMMAND...: fails if the process that was started last exits first.
wait_until() {
  until "$@" &>/dev/null; do
    is_running "${pids[-1]}" || { say "the shop could not start; see the error above" && exit 1; }
    sleep 0.2
  done
}

# token NAME OPTION...: each program gets a token for only the queues that it uses.
token() {
  QUEEN_TOKEN=$(JWT_SECRET=$secret "$SHOP_BROKER" token read-write --subject "$@")
  export QUEEN_TOKEN
}

run_program() {
  [ -f "$SHOP_DIR/settings" ] || { say "start the shop first: $0" && exit 1; }
  source "$SHOP_DIR/settings"
  case $1 in
  quotes) token quotes --consume ephemeral:quotes --produce ephemeral:shipping && exec .venv/bin/python quotes.py ;;
  advice) token advice --consume ephemeral:advice && exec node advice.js ;;
  load) token load --produce ephemeral:quotes && exec node load.js "${@:2}" ;;
  orders)
    token orders --{produce,consume}={durable:orders,durable:notifications,kv:orders,kv:reserved} \
      --produce=ephemeral:{stock.changed,'user:*'}
    exec .venv/bin/python orders.py
    ;;
  shipping)
    # The server prints its URL. The bridge starts after it, so it is stopped and drained before it.
    exec 3< <(exec setsid node shipping.js)
    server=$!
    trap 'stop; kill "$server"' EXIT
    read -r url <&3
    token shipping --consume ephemeral:shipping
    start "$SHOP_BROKER" reply shipping --http "$url" --slots 16
    wait "$!"
    ;;
  *) say "usage: $0 [quotes | advice | shipping | orders | load [RATE]]" && exit 2 ;;
  esac
}

install_prerequisites() {
  require_programs curl setsid:util-linux
  require_node
  require_venv
  require_postgresql
  local sources=(requirements.txt package.json "$checkout"/{package.json,clients/{python/queen_rpc/*.py,javascript/*.js}})
  if [ ! -f .venv/installed ] || [ -n "$(find "${sources[@]}" -newer .venv/installed)" ]; then
    say "installing the Python packages into examples/shop/.venv"
    [ -x .venv/bin/pip ] || python3 -m venv .venv
    .venv/bin/python -m pip install --quiet --disable-pip-version-check -r requirements.txt
    say "installing the JavaScript packages into examples/shop/node_modules"
    rm -rf node_modules/queen-rpc
    npm install --loglevel=error --no-package-lock --no-audit --no-fund
    touch .venv/installed
  fi
  if [ -z "${SHOP_BROKER:-}" ]; then
    require_rust
    say "building the broker (the first build takes 5 to 15 minutes on two cores)"
    (cd "$checkout" && cargo build --release --locked --bin queen)
    SHOP_BROKER=$target_dir/release/queen
  fi
}

has_worker() {
  [ -n "$(QUEEN_TOKEN=$viewer "$SHOP_BROKER" --json members "$1")" ]
}

run_shop() {
  local name port=${SHOP_PORT:-8000}
  local page=http://127.0.0.1:$port
  secret=$(python3 -c 'import secrets; print(secrets.token_hex())')
  data=$(mktemp -d)
  # Embedded PostgreSQL runs as another user if the broker runs as root.
  chmod 755 "$data"
  trap 'stop; rm -rf "$data"' EXIT

  say "starting the broker with an empty database"
  # These would select another database, or none.
  unset DATABASE_URL "${!PG_@}" QUEEN_DURABLE
  JWT_ENABLED=on JWT_SECRET=$secret QUEEN_CORS_ORIGINS=$page QUEEN_DATA_DIR=$data/queen QUEEN_READY_FILE=$data/url \
    QUEEN_SHARDS=1 QUEEN_PIN=off QUEEN_LOG=${QUEEN_LOG:-error} start "$SHOP_BROKER"
  wait_until test -s "$data/url"
  export QUEEN_URL
  read -r QUEEN_URL <"$data/url"
  wait_until curl -sf "$QUEEN_URL/readyz"
  viewer=$(JWT_SECRET=$secret "$SHOP_BROKER" token read-only)
  mkdir -p "$SHOP_DIR"
  trap 'say "stopping"; stop; rm -rf "$data" "$SHOP_DIR"/{settings,*.pid}' EXIT
  (umask 077 && printf 'export QUEEN_URL=%q\nSHOP_BROKER=%q secret=%q\n' "$QUEEN_URL" "$SHOP_BROKER" "$secret" >"$SHOP_DIR/settings")

  for name in shipping quotes advice orders; do
    say "starting the $name worker"
    start bash run.sh "$name"
    echo "$!" >"$SHOP_DIR/$name.pid"
    [ "$name" = orders ] || wait_until has_worker "$name"
  done
  say "starting the gateway"
  JWT_SECRET=$secret SESSION_SECRET=$(python3 -c 'import secrets; print(secrets.token_hex())') \
    start .venv/bin/python -m uvicorn gateway:app --port "$port" --log-level warning
  wait_until curl -sf --max-time 5 "$page/api/products"

  printf '\nShop:       %s/\nDashboard:  %s/\nIts token:  %s\n\n' "$page" "$QUEEN_URL" "$viewer"
  say "press Ctrl-C to stop the shop"
  wait "${pids[0]}"
}

trap 'exit 0' INT TERM HUP
if [ $# -gt 0 ]; then
  run_program "$@"
else
  install_prerequisites
  run_shop
fi
