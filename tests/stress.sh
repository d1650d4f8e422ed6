#!/usr/bin/env bash
# Repeats black-box tests, and prints how often each has failed.
#
#   bash tests/stress.sh [--load] RUNS [PATTERN...]
#
#   --load    runs a busy loop on each CPU meanwhile
#   PATTERN   a regular expression for the names of the tests, such as `^timers::`; slow tests can
#             match too. The default is all black-box tests of tests/all.sh.
#
# The tests run in the same setups as in tests/all.sh, or in all with `QUEEN_TEST_QUICK=` (empty).
# The output of each failed run is kept in target/stress.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

busy_loops=0
if [ "${1:-}" = --load ]; then
  busy_loops=$(nproc)
  shift
fi
if ! [[ ${1:-} =~ ^[1-9][0-9]*$ ]] || [[ " ${*:2}" == *" -"* ]]; then
  sed -n '2,/^set/s/^# \?//p' tests/stress.sh >&2
  exit 2
fi
runs=$1
patterns=("${@:2}")

source tests/support/steps.sh
export QUEEN_TEST_QUICK=${QUEEN_TEST_QUICK-${matrix_tests[*]}}
install_test_programs
check_slow_test_requirements
"${cargo_test[@]}" --no-run

select_tests() {
  if [ ${#patterns[@]} -eq 0 ]; then
    tests_in_modules . --test broker | grep -v ' slow'
  else
    tests_in_modules . --test broker | cut -d ' ' -f 1 | grep -E -f <(printf '%s\n' "${patterns[@]}")
  fi
}

if ! tests=$(select_tests); then
  say "no test that can run on this machine matches; \`cargo test --test broker -- --list\` prints the names"
  exit 2
fi

mkdir -p "$target_dir/stress"
outputs=$(mktemp -d "$target_dir/stress/XXXXXX")
for _ in $(seq "$busy_loops"); do
  # It also ends if this script is killed.
  while kill -0 $$ 2>/dev/null; do :; done &
done

say "running $(wc -l <<<"$tests") tests $runs times; the output is in $outputs"
failed_runs=0
for run in $(seq "$runs"); do
  if run_tests --test broker <<<"$tests" >"$outputs/$run.log" 2>&1; then
    say "[$SECONDS s] run $run of $runs passed"
    rm "$outputs/$run.log"
  else
    say "[$SECONDS s] run $run of $runs FAILED: $outputs/$run.log"
    sed -n 's/^failed test: //p' "$outputs/$run.log" | tee -a "$log"
    failed_runs=$((failed_runs + 1))
  fi
done
rmdir --ignore-fail-on-non-empty "$outputs"

if [ -s "$log" ]; then
  say "failures of each test in $runs runs:"
  sort "$log" | uniq --count | sort --numeric-sort --reverse
  echo "rerun with: bash tests/stress.sh --load $runs $(sort --unique "$log" | paste -sd ' ')"
fi
echo "$((runs - failed_runs)) runs passed, $failed_runs failed"
[ "$failed_runs" -eq 0 ]
