#!/usr/bin/env bash
# Runs `cargo test` with these arguments. If tests fail, it ends with a line for each, and with the
# commands that rerun them with the same settings. `summarize` in steps.sh collects those lines.
set -euo pipefail

output=$(mktemp)
trap 'rm -f "$output"' EXIT
# Another selection of packages would enable other features, and so cause another build.
cargo_test=(cargo test --workspace --locked)
"${cargo_test[@]}" --no-fail-fast "$@" 2>&1 | tee "$output" && exit 0

settings=
for name in ${!QUEEN_@}; do settings+="$name=${!name@Q} "; done
if [[ $* =~ --features\ [^\ ]+ ]]; then cargo_test+=("${BASH_REMATCH[0]}"); fi

# The harness lists the failed tests of a suite, unless it has crashed. Cargo then names the suite.
RERUN="$settings${cargo_test[*]}" awk -F '`' '
  /^failures:$/ { count = 0; is_list = 1; next }
  is_list && sub(/^    /, "") { tests[++count] = $0; next }
  { is_list = 0 }
  /test failed, to rerun pass `/ {
    suite = $2
    sub(/^-p [^ ]+ /, "", suite)
    selection = " -- --exact --include-ignored"
    for (i = 1; i <= count; i++) {
      print "failed test: " tests[i]
      selection = selection " " tests[i]
    }
    print "rerun with: " ENVIRON["RERUN"] " " suite (count && suite != "--doc" ? selection : "")
    count = 0
  }' "$output"
exit 1
