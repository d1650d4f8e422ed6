#!/usr/bin/env bash
# Runs the live tests shipped in the published Rust SDK. Starts one broker per shard count, each
# with embedded PostgreSQL in a temporary directory.
#
#   bash tests/clients/rust-live.sh [suite ...]   suites: core semantics coverage admin docs reads kv_timers locks streams (the default)
#
#   QUEEN_BROKER=target/debug/queen   broker binary; built if unset
#   QUEEN_LIVE_URL=http://host:6632   test this broker or load balancer instead of starting brokers
#   QUEEN_LIVE_SHARDS="1 2"           shard counts to test
#   QUEEN_LIVE_TIMES=1                repetitions against each broker, without a restart
#   QUEEN_LIVE_FILTER='a_test|b'      only these tests
#
# Requires cargo, curl, python3 and PostgreSQL. The last line is `N passed, M failed`. Exits 0 only
# if at least one test ran and none failed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh

version=2.7.0
suites=("$@")
[ ${#suites[@]} -gt 0 ] || suites=(core semantics coverage admin docs reads kv_timers locks streams)
work=target/clients/queen-mq-$version
log=$(mktemp)
# The suites assume fast commits. One test needs 200 consecutive acks within 6 s.
data_root=$(mktemp -d -p "$(fast_temp_dir)")
chmod 755 "$data_root"
broker=

stop_broker() {
  local exit_code=0
  if [ -n "$broker" ]; then
    # If the broker has crashed, the suites have already reported failures.
    if kill "$broker" 2>/dev/null; then wait "$broker" || exit_code=$?; fi
    [ "$exit_code" -eq 0 ] || echo "the broker exited with status $exit_code"
    broker=
  fi
}

clean_up() {
  stop_broker
  rm -rf "$data_root" "$log"
}
trap clean_up EXIT

# Copies the SDK's source package into a standalone workspace.
fetch_suite() {
  if [ -f "$work/suite/Cargo.toml" ]; then return 0; fi
  local package
  package=$(cargo metadata --locked --format-version 1 | python3 -c '
import json, os, sys
packages = json.load(sys.stdin)["packages"]
print(next(os.path.dirname(p["manifest_path"]) for p in packages if p["name"] == "queen-mq"))')
  mkdir -p "$work"
  rm -rf "$work/suite.new"
  cp -r "$package" "$work/suite.new"
  chmod -R u+w "$work/suite.new"
  printf '\n[workspace]\n' >>"$work/suite.new/Cargo.toml"
  mv "$work/suite.new" "$work/suite"
}

free_port() {
  python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

start_broker() {
  local shards=$1
  port=$(free_port)
  PORT=$port QUEEN_BIND_ADDR=127.0.0.1 QUEEN_SHARDS=$shards QUEEN_PIN=off QUEEN_SPIN_US=0 QUEEN_LOG=warn \
    QUEEN_DATA_DIR=$data_root/$shards "$binary" &
  broker=$!
  for _ in $(seq 600); do
    # The listener can open before the database is connected.
    if curl -sf "http://127.0.0.1:$port/health" | grep -q '"database":"connected"'; then return 0; fi
    kill -0 "$broker" || return 1
    sleep 0.1
  done
  return 1
}

run_suites() {
  local url=$1 targets=() filter=() suite
  for suite in "${suites[@]}"; do targets+=(--test "$suite"); done
  if [ -n "${QUEEN_LIVE_FILTER:-}" ]; then IFS='|' read -r -a filter <<<"$QUEEN_LIVE_FILTER"; fi
  QUEEN_TEST_URL=$url QUEEN_TEST_STRICT=1 CARGO_TARGET_DIR=$PWD/$work/target \
    cargo test --manifest-path "$work/suite/Cargo.toml" --no-fail-fast "${targets[@]}" -- \
    ${filter[@]+"${filter[@]}"} 2>&1 | tee -a "$log"
}

binary=${QUEEN_BROKER:-}
if [ -z "$binary${QUEEN_LIVE_URL:-}" ]; then
  cargo build --locked --bin queen
  binary=${CARGO_TARGET_DIR:-target}/debug/queen
fi
fetch_suite
status=0
shard_counts=${QUEEN_LIVE_SHARDS:-1 2}
if [ -n "${QUEEN_LIVE_URL:-}" ]; then
  shard_counts=
  run_suites "$QUEEN_LIVE_URL" || status=1
fi
for shards in $shard_counts; do
  if ! start_broker "$shards"; then
    echo "the broker with $shards shards did not start"
    status=1
    continue
  fi
  for _ in $(seq "${QUEEN_LIVE_TIMES:-1}"); do
    printf '\n==> the live tests of the Rust client, %s shards\n' "$shards"
    run_suites "http://127.0.0.1:$port" || status=1
  done
  stop_broker
done
passed=$(awk '/^test result:/ { n += $4 } END { print n + 0 }' "$log")
failed=$(awk '/^test result:/ { n += $6 } END { print n + 0 }' "$log")
echo "$passed passed, $failed failed"
[ "$status" -eq 0 ] && [ "$passed" -gt 0 ] && [ "$failed" -eq 0 ]
