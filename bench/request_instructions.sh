#!/usr/bin/env bash
# Prints the user-space instructions that a shard spends on one ephemeral push. Unlike
# instructions.sh, this includes the connection, routing and metrics. Pass two builds to compare them.
#
#   [REQUESTS=20000] bash bench/request_instructions.sh BROKER...
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../tuning/prerequisites.sh"

require_programs curl valgrind
requests=${REQUESTS:-20000}
export PORT=${PORT:-16632} QUEEN_DURABLE=off QUEEN_IO=epoll QUEEN_SHARDS=1 QUEEN_PIN=off QUEEN_SPIN_US=0 QUEEN_LOG=error
api=http://127.0.0.1:$PORT/api/v1/ephemeral
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$work"' EXIT

# run BROKER REQUESTS: sets `count` to the instructions of the busiest thread, which is the shard.
run() {
  rm -f "$work"/*
  valgrind --quiet --tool=callgrind --separate-threads=yes --callgrind-out-file="$work/out" "$1" &
  curl -sf --retry 120 --retry-delay 1 --retry-connrefused "$api/configure" \
    -d '{"queue":"q","options":{"maxLength":10,"policy":"dropOldest"}}' >/dev/null
  # The range repeats the request on one connection; a fragment is not sent.
  curl -sf --fail-early "$api/push#[1-$2]" -d '{"queue":"q","messages":[{"payload":1}]}' >/dev/null
  kill $!
  wait $!
  count=$(sed -n 's/^totals: //p' "$work"/out-* | sort -n | tail -n 1)
}

for broker in "$@"; do
  run "$broker" "$requests"
  setup=$count
  run "$broker" $((2 * requests))
  echo "$broker: $(((count - setup) / requests)) instructions per request"
done
