#!/usr/bin/env bash
# Checks all performance goals of ephemeral queues: against Redis and NATS, against the null
# responder with and without busy-polling, memory use, microbenchmarks and instruction counts. Takes
# about 30 minutes and needs an idle machine. Exits with status 1 if a goal is missed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bin_dir=${CARGO_TARGET_DIR:-target}/release

cargo build --release --locked --workspace --bins
missed=()
check() {
  printf '\n==> %s s: %s\n' "$SECONDS" "$*"
  "$@" || missed+=("$*")
}
check "$bin_dir/queen-loadtest" peers --broker "$bin_dir/queen"
check env QUEEN_SPIN_US=0 "$bin_dir/queen-loadtest" compare --broker "$bin_dir/queen"
check "$bin_dir/queen-loadtest" compare --broker "$bin_dir/queen"
check "$bin_dir/queen-loadtest" memory --broker "$bin_dir/queen"
check cargo bench --locked --bench in_process
check bash bench/instructions.sh

printf '\n'
for command in ${missed[@]+"${missed[@]}"}; do
  printf 'failed or missed a goal: %s\n' "$command"
done
[ ${#missed[@]} -eq 0 ]
