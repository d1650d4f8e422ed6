#!/usr/bin/env bash
# Runs the steps of a test script and sums up their results. Sourced from the repository root.
set -euo pipefail
source tuning/prerequisites.sh

log=$(mktemp)
failed_steps=()
durations=()
forked_names=()
forked_pids=()
trap 'rm -f "$log" "$log".*; jobs -pr | xargs -r kill' EXIT
# Most tests spend their time waiting for a broker.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((2 * $(nproc) > 6 ? 2 * $(nproc) : 6))}
# Some tests open thousands of connections, none of which may go through an HTTP proxy.
[ "$(ulimit -Sn)" -ge 16384 ] || ulimit -Sn 16384 2>/dev/null || ulimit -Sn hard
no_proxy=${no_proxy:-${NO_PROXY:-}}
export no_proxy=127.0.0.1,localhost${no_proxy:+,$no_proxy}
export NO_PROXY=$no_proxy

require_rust
require_postgresql

# step NAME COMMAND...: a failure is recorded, and later steps still run.
step() {
  local start_s=$SECONDS
  say "[$SECONDS s] $1"
  "${@:2}" 2>&1 | tee -a "$log" || failed_steps+=("$1")
  durations+=("$(printf '%5d s  %s' $((SECONDS - start_s)) "$1")")
}

# Like `step`, but runs during the following steps, until `join_step` prints its output. For a step
# that mostly waits, that runs for a fixed time, or that has a low priority.
fork_step() {
  say "[$SECONDS s] $1, in the background"
  forked_names+=("$1")
  "${@:2}" >"$log.${#forked_names[@]}" 2>&1 &
  forked_pids+=($!)
}

# Waits for the running step that was forked last.
join_step() {
  local status=0 start_s=$SECONDS name=${forked_names[-1]}
  say "[$SECONDS s] waiting for $name"
  wait "${forked_pids[-1]}" || status=$?
  tee -a "$log" <"$log.${#forked_names[@]}"
  unset 'forked_names[-1]' 'forked_pids[-1]'
  [ "$status" -eq 0 ] || failed_steps+=("$name")
  durations+=("$(printf '%5d s  %s' $((SECONDS - start_s)) "waiting for $name")")
}

# Like `step`, but a failure ends the script.
required_step() {
  local failures=${#failed_steps[@]}
  step "$@"
  [ ${#failed_steps[@]} -eq "$failures" ] || summarize || exit 1
}

# Prints the totals. Succeeds only if tests ran and every step passed.
summarize() {
  local name passed failed
  say "duration of each step:"
  printf '%s\n' "${durations[@]}" >&2
  if grep -q 'NOTE: ' "$log"; then
    say "some tests could not run on this machine:"
    grep -o 'NOTE: .*' "$log" | sort -u
  fi
  for name in "${failed_steps[@]}"; do say "FAILED: $name"; done
  read -r passed failed < <(awk '/^test result:/ { p += $4; f += $6 } END { print p + 0, f + 0 }' "$log")
  say "finished in $SECONDS s"
  echo "$passed passed, $failed failed"
  [ "$passed" -gt 0 ] && [ "$failed" -eq 0 ] && [ ${#failed_steps[@]} -eq 0 ]
}
