#!/usr/bin/env bash
# Tests every feature, after installing what the tests need (Debian or Ubuntu). If something cannot be
# installed, the script runs the other tests and lists what it has skipped.
# The slow tests, the other setups of the broker, and clippy are left to tests/extended.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh
install_test_programs

if cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt; then
  step "formatting" cargo fmt --all --check
else
  skip "the formatting check" "rustfmt could not be installed"
fi
required_step "building the broker and the tests" "${cargo_test[@]}" --no-run

export QUEEN_TEST_QUICK=${matrix_tests[*]}
unit_tests=(env -u QUEEN_TEST_FULL "${cargo_test[@]}" --lib --test simulation --test http_conformance --test tidy)

test_with_other_programs() {
  ignored_tests --test broker | grep -v ' slow' | run_tests --test broker
}

if is_missing postgresql || is_missing curl || ! command -v python3 >/dev/null; then
  skip "the live tests of the Rust SDK" "they need PostgreSQL, curl and python3"
  step "unit tests and simulations" "${unit_tests[@]}"
else
  # The live tests mostly wait, but some fail if they have to wait for a CPU.
  fork_step "live tests of the Rust SDK" env QUEEN_BROKER="$debug_broker" bash tests/clients/rust-live.sh
  step "unit tests and simulations" nice "${unit_tests[@]}"
  join_step
fi
if ! is_missing postgresql; then
  # Plain `cargo test` runs these, so one that starts an interpreter must fail here too.
  step "black-box tests" env QUEEN_TEST_{PYTHON,NODE}=/this-test-needs-an-ignore-attribute "${cargo_test[@]}" --test broker
  step "black-box tests with other programs" test_with_other_programs
fi
summarize
