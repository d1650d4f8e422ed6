#!/usr/bin/env bash
# Runs the steps of a test script and sums up their results. Sourced from the repository root.
set -euo pipefail
source tuning/prerequisites.sh

log=$(mktemp)
# For each failed step: its name, its failed tests, and the commands that rerun them.
failed_steps=()
skips=()
durations=()
forked_names=()
forked_commands=()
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
cargo_test=(bash tests/support/cargo_test.sh)
debug_broker=$target_dir/debug/queen
export QUEEN_TEST_FULL=1
# tests/all.sh runs these modules with one driver and shard count, and the other scripts with the rest.
matrix_tests=(ephemeral:: server:: sessions::{frames,subscriptions}:: clients::{buffered_push,lifecycle,request_reply,scripts}::)

# skip WHAT REASON: lists it in the summary. In CI, the script also fails.
skip() {
  say "skipping $1: $2"
  skips+=("$1: $2")
}

# The requirements that this machine lacks, by their names in `#[ignore = "needs ..."]`.
missing=()

is_missing() {
  [[ " ${missing[*]} " == *" $1 "* ]]
}

# provide NAME TESTS COMMAND...: installs or checks a requirement, and skips its tests if that fails.
provide() {
  "${@:3}" && return 0
  missing+=("$1")
  skip "$2" "the requirement \`$1\` is not met"
}

# ignored_tests CARGO_ARGUMENT...: prints `NAME REASON` for each ignored test that can run on this machine.
ignored_tests() {
  local names excluded=("child process" "${missing[@]}")
  names=$("${cargo_test[@]}" --quiet "$@" -- --list --ignored | sed -n 's/: test$//p') && [ -n "$names" ] || return 1
  # The listing has no reasons. The harness prints them when it is asked to run these tests, and does not.
  xargs "${cargo_test[@]}" "$@" -- --exact --color=never <<<"$names" |
    sed -n 's/^test \([^ ]*\) .* ignored, /\1 /p' | grep -vE " ($(IFS='|' && echo "${excluded[*]}"))(,|$)"
}

# run_tests CARGO_ARGUMENT...: runs the test whose name begins each line of the input, even if it is ignored.
run_tests() {
  local names
  names=$(cut -d ' ' -f 1) && [ -n "$names" ] || return 1
  xargs "${cargo_test[@]}" "$@" -- --exact --include-ignored <<<"$names"
}

# tests_in_modules MODULES CARGO_ARGUMENT...: prints each test of these modules that can run on this machine.
tests_in_modules() {
  local list=("${cargo_test[@]}" --quiet "${@:2}" -- --list)
  {
    "${list[@]}" | grep -vxFf <("${list[@]}" --ignored) | sed -n 's/: test$//p' && ignored_tests "${@:2}"
  } | grep -E "^(${1// /|})"
}

can_mount() {
  unshare --mount mount -t tmpfs queen-test /tmp 2>/dev/null
}

has_postgresql_before_17() {
  "$(postgresql_bin_dir)/postgres" --version | grep -qE '\) 1[0-6]\.'
}

install_nss_wrapper() {
  compgen -G '/usr/lib*/libnss_wrapper.so' >/dev/null || compgen -G '/usr/lib/*/libnss_wrapper.so' >/dev/null ||
    apt_install libnss-wrapper
}

# The published SDK, our library, and what its examples need. Django 6 needs Python 3.12, and Debian 12 has 3.11.
install_python_packages() {
  local venv=$PWD/tests/clients/.venv
  require_venv || return 1
  say "installing the Python packages"
  { [ -x "$venv/bin/pip" ] || python3 -m venv "$venv"; } &&
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check queen-mq==2.6.0 --editable clients/python \
      gunicorn==27.0.1 uvicorn==0.59.1 pytest==9.2.0 opentelemetry-sdk==1.46.2 \
      django==5.2.20 fastapi==0.172.0 gevent==26.9.0 uvloop==0.24.0 pyuwsgi==2.0.31 pydantic==2.14.4 'numpy>=2.2,<3'
}

install_node_packages() {
  require_node || return 1
  say "installing the JavaScript packages"
  npm install --loglevel=error --no-package-lock --no-audit --no-fund
}

install_test_programs() {
  provide postgresql "the black-box tests" require_postgresql
  provide curl "the examples for curl, and the reloading of certificates" require_programs curl jq
  provide pgbouncer "the test of connection poolers" require_programs pgbouncer
  provide strace "the tests that delay or fail system calls" require_programs strace
  provide python "the Python SDK, library and examples" install_python_packages
  provide node "the JavaScript library and examples" install_node_packages
  provide root "the tests that change the user" test "$(id -u)" -eq 0
  is_missing root || provide nss_wrapper "the test of a user without a name" install_nss_wrapper
  provide mount "the tests of a full disk" can_mount
  provide unshare "the test that hides PostgreSQL" unshare --map-root-user --mount true
  provide two_cpus "the tests of pinning" test "$(nproc)" -ge 2
}

# What only the slow tests need. tests/all.sh does not run them, so it must not report them as skipped.
check_slow_test_requirements() {
  provide postgresql_before_17 "a restore with newer tools" has_postgresql_before_17
}

# record_failure NAME COMMAND OUTPUT_FILE
record_failure() {
  local details
  if ! details=$(grep -aE '^(failed test|rerun with): ' "$3"); then
    # These formats are those of Rust's test harness and of pytest.
    details=$(
      sed -En 's/^(test ([^ ]+) \.\.\. FAILED|FAILED ([^ ]+::[^ ]+).*)$/failed test: \2\3/p' "$3" | sort -u | grep . ||
        # Other programs end with their error, and CI may keep only the end of the log.
        tail -n 5 "$3" | cut -c 1-500
      echo "rerun with: $2"
    )
  fi
  failed_steps+=("$1"$'\n'"$details")
}

# Prints a command so that it can be pasted into a shell. A function runs only as part of its script.
quote_command() {
  if [ "$(type -t "$1")" = function ]; then echo "bash tests/${0##*/}"; else printf '%q ' "$@"; fi
}

# step NAME COMMAND...: a failure is recorded, and later steps still run.
step() {
  local start_s=$SECONDS
  say "[$SECONDS s] $1"
  "${@:2}" 2>&1 | tee "$log.step" || record_failure "$1" "$(quote_command "${@:2}")" "$log.step"
  cat "$log.step" >>"$log"
  durations+=("$(printf '%5d s  %s' $((SECONDS - start_s)) "$1")")
}

# Like `step`, but runs during the following steps, until `join_step` prints its output. For a step
# that mostly waits, that runs for a fixed time, or that has a low priority.
fork_step() {
  say "[$SECONDS s] $1, in the background"
  forked_names+=("$1")
  forked_commands+=("$(quote_command "${@:2}")")
  "${@:2}" >"$log.${#forked_names[@]}" 2>&1 &
  forked_pids+=($!)
}

# Waits for the running step that was forked last.
join_step() {
  local start_s=$SECONDS name=${forked_names[-1]} output=$log.${#forked_names[@]}
  say "[$SECONDS s] waiting for $name"
  wait "${forked_pids[-1]}" || record_failure "$name" "${forked_commands[-1]}" "$output"
  tee -a "$log" <"$output"
  unset 'forked_names[-1]' 'forked_commands[-1]' 'forked_pids[-1]'
  durations+=("$(printf '%5d s  %s' $((SECONDS - start_s)) "waiting for $name")")
}

# Like `step`, but a failure ends the script.
required_step() {
  local failures=${#failed_steps[@]}
  step "$@"
  [ ${#failed_steps[@]} -eq "$failures" ] || summarize || exit 1
}

# Repeats the start of the first few failed Rust tests' output, which can be thousands of lines back.
repeat_failures() {
  awk '/^---- .* stdout ----$/ && ++tests <= 5 { lines = 20 }
       /^failures:$/ { lines = 0 }
       lines-- > 0 { print substr($0, 1, 300) }' "$log"
}

# Prints the failures and the totals. Succeeds only if tests ran, every step passed and, in CI, nothing was skipped.
summarize() {
  local name passed failed
  say "duration of each step:"
  printf '%s\n' "${durations[@]}" >&2
  if grep -q 'NOTE: ' "$log"; then
    say "some tests could not run on this machine:"
    grep -o 'NOTE: .*' "$log" | sort -u
  fi
  for name in "${skips[@]}"; do say "SKIPPED: $name"; done
  if [ -n "${CI:-}" ] && [ ${#skips[@]} -gt 0 ]; then failed_steps+=("CI must not skip tests"); fi
  repeat_failures
  for name in "${failed_steps[@]}"; do say "FAILED: $name"; done
  read -r passed failed < <(awk '/^test result:/ { p += $4; f += $6 } END { print p + 0, f + 0 }' "$log")
  say "finished in $SECONDS s"
  echo "$passed passed, $failed failed"
  [ "$passed" -gt 0 ] && [ "$failed" -eq 0 ] && [ ${#failed_steps[@]} -eq 0 ]
}
