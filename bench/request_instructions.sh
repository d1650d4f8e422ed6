#!/usr/bin/env bash
# Prints the user-space instructions that a shard spends on one ephemeral push and on one pop. Unlike
# instructions.sh, this includes the connection, routing and metrics. Pass two builds to compare them.
# It needs an idle machine.
#
#   [REQUESTS=5000] bash bench/request_instructions.sh BROKER...
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../tuning/prerequisites.sh"

require_programs curl valgrind
requests=${REQUESTS:-5000}
export PORT=${PORT:-16632} QUEEN_DURABLE=off QUEEN_IO=epoll QUEEN_SHARDS=1 QUEEN_PIN=off QUEEN_SPIN_US=0 QUEEN_LOG=error
export QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH=$((3 * requests))
api=http://127.0.0.1:$PORT/api/v1/ephemeral
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$work"' EXIT

# The client shares the broker's CPU at idle priority, so the broker sleeps once before each request.
# Otherwise the count would depend on how often a request arrives before the next read.
cpu=$(awk -F '[\t,-]' '/^Cpus_allowed_list/ { print $2 }' /proc/self/status)
send() { taskset -c "$cpu" chrt --idle 0 curl -sSf --fail-early "$@" >/dev/null; }

# These repeat a request on one connection. The range is in the fragment, which curl does not send.
push_dropping_oldest() { send "$api/push#[1-$1]" -d '{"queue":"short","messages":[{"payload":1}]}'; }
pop_with_auto_ack() { send "$api/pop?queue=long&autoAck=true#[1-$1]"; }

# run BROKER OPERATION REQUESTS: sets `count` to the instructions of the busiest thread, the shard.
run() {
  rm -f "$work"/*
  taskset -c "$cpu" valgrind --quiet --tool=callgrind --separate-threads=yes --callgrind-out-file="$work/out" "$1" &
  send --no-show-error --retry 120 --retry-delay 1 --retry-connrefused "$api/configure" \
    -d '{"queue":"short","options":{"maxLength":10,"policy":"dropOldest"}}'
  local batch
  batch=$(printf '{"payload":1},%.0s' {1..100})
  send "$api/push#[1-$((requests / 50 + 1))]" -d '{"queue":"long","messages":['"${batch%,}"']}'
  "$2" "$3"
  kill $!
  wait $!
  count=$(sed -n 's/^totals: //p' "$work"/out-* | sort -n | tail -n 1)
}

for broker in "$@"; do
  for operation in push_dropping_oldest pop_with_auto_ack; do
    run "$broker" "$operation" "$requests"
    setup=$count
    run "$broker" "$operation" $((2 * requests))
    echo "$broker: $operation: $(((count - setup) / requests)) instructions per request"
  done
done
