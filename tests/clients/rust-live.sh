#!/usr/bin/env bash
# Runs the live tests shipped in the published Rust SDK. Tests all shard counts at once, each on
# its own broker with embedded PostgreSQL in a temporary directory.
#
#   bash tests/clients/rust-live.sh [suite ...]   suites: core semantics coverage admin docs reads kv_timers locks streams (the default)
#
#   QUEEN_BROKER=target/debug/queen   broker binary; built if unset
#   QUEEN_LIVE_URL=http://host:6632   test this broker or load balancer instead; it needs QUEEN_ENCRYPTION_KEY
#   QUEEN_LIVE_SHARDS="1 2"           shard counts to test
#   QUEEN_LIVE_TIMES=1                repetitions against each broker, without a restart
#   QUEEN_LIVE_FILTER='a_test|b'      only these tests
#
# Requires cargo, curl, python3 and PostgreSQL. The last line is `N passed, M failed`. Exits 0 only
# if at least one test ran and none failed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh

suites=("$@")
[ ${#suites[@]} -gt 0 ] || suites=(core semantics coverage admin docs reads kv_timers locks streams)
sources=$target_dir/clients/rust-live
# Needs 200 consecutive acks within 6 s, so it runs before the others, and commits must be fast.
timed_test=concurrent_consumers_never_deliver_the_same_message_twice
work=$(mktemp -d -p "$(fast_temp_dir)")
chmod 755 "$work"
# The same packages as in tests/all.sh, and therefore the same dependency features.
packages=(--workspace --locked)
brokers=()
declare -A urls

clean_up() {
  local broker
  for broker in "${brokers[@]}"; do
    # If the broker has crashed, the suites have already reported failures.
    if kill "$broker" 2>/dev/null; then wait "$broker" || echo "a broker exited with status $?"; fi
  done
  rm -rf "$work"
}
trap clean_up EXIT

# Writes standard input to a source file. An unchanged file keeps its time, so Cargo does not rebuild.
write_source() {
  cat >"$work/source"
  cmp -s "$work/source" "$sources/$1" || cp "$work/source" "$sources/$1"
}

# Turns each suite of the SDK's package into a module of tests/clients/rust-live.
extract_suites() {
  local package name
  package=$(cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" | python3 -c '
import json, os, sys
packages = json.load(sys.stdin)["packages"]
print(next(os.path.dirname(p["manifest_path"]) for p in packages if p["name"] == "queen-mq"))')
  mkdir -p "$sources"
  for name in common support; do write_source "$name.rs" <"$package/tests/$name/mod.rs"; done
  for name in "${suites[@]}"; do
    sed -E 's/^mod (common|support);/use crate::\1;/' "$package/tests/$name.rs" | write_source "$name.rs"
  done
  printf '#[macro_use]\n#[allow(unused_imports)]\nmod %s;\n' common support "${suites[@]}" | write_source modules.rs
}

# Prints the path of the test binary, whose name contains a hash.
build_suites() {
  QUEEN_LIVE_MODULES=$sources/modules.rs \
    cargo test "${packages[@]}" --test rust_live --no-run --message-format json-render-diagnostics |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'
}

free_port() {
  python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])'
}

start_broker() {
  local shards=$1 port
  port=$(free_port)
  # The suites set encryptionEnabled, which needs a key.
  PORT=$port QUEEN_BIND_ADDR=127.0.0.1 QUEEN_SHARDS=$shards QUEEN_PIN=off QUEEN_SPIN_US=0 QUEEN_LOG=warn \
    QUEEN_ENCRYPTION_KEY=$(printf '%064d' 1) QUEEN_DATA_DIR=$work/data-$shards "$binary" &
  brokers+=($!)
  urls[shards-$shards]=http://127.0.0.1:$port
}

wait_until_connected() {
  for _ in $(seq 600); do
    # The listener can open before the database is connected.
    if curl -sf "$1/health" | grep -q '"database":"connected"'; then return 0; fi
    sleep 0.1
  done
  echo "the broker did not start"
  return 1
}

# The suites can share a broker: they use their own names and change no broker-wide setting.
run_suites() {
  local url=$1 filter status=0
  export QUEEN_TEST_URL=$url QUEEN_TEST_STRICT=1
  # Most tests wait for a lease or a window.
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-6}
  IFS='|' read -r -a filter <<<"${QUEEN_LIVE_FILTER:-}"
  [ -n "${QUEEN_LIVE_URL:-}" ] || wait_until_connected "$url" || return 1
  for _ in $(seq "${QUEEN_LIVE_TIMES:-1}"); do
    if [ ${#filter[@]} -gt 0 ]; then
      "$tests" "${filter[@]}" || status=1
    else
      "$tests" "$timed_test" || status=1
      "$tests" --skip "$timed_test" || status=1
    fi
  done
  return "$status"
}

binary=${QUEEN_BROKER:-}
if [ -z "$binary${QUEEN_LIVE_URL:-}" ]; then
  cargo build --locked --bin queen
  binary=$target_dir/debug/queen
fi
extract_suites
tests=$(build_suites)
if [ -n "${QUEEN_LIVE_URL:-}" ]; then
  urls[external]=$QUEEN_LIVE_URL
else
  for shards in ${QUEEN_LIVE_SHARDS:-1 2}; do start_broker "$shards"; done
fi

runs=()
for name in "${!urls[@]}"; do
  run_suites "${urls[$name]}" >"$work/$name.log" 2>&1 &
  runs+=($!)
done
say "running the live tests: ${!urls[*]}"
status=0
for run in "${runs[@]}"; do wait "$run" || status=1; done
tail --verbose -n +1 "$work"/*.log
read -r passed failed < <(awk '/^test result:/ { p += $4; f += $6 } END { print p + 0, f + 0 }' "$work"/*.log)
echo "$passed passed, $failed failed"
[ "$status" -eq 0 ] && [ "$passed" -gt 0 ] && [ "$failed" -eq 0 ]
