#!/usr/bin/env bash
# Runs the slow checks: clippy, the tests and seeds that tests/all.sh leaves out, long fault runs, and
# the instruction budget. Installs the tools that they need, such as wrk, k6 and valgrind.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh
install_test_programs
check_slow_test_requirements
require_programs git openssl pgrep:procps
cargo clippy --version >/dev/null 2>&1 || rustup component add clippy

# The simulations that run more seeds than in tests/all.sh.
seeded_tests=(exclusion:: messaging:: consistent_history matches_model come_and_go)
# With `--workspace`, these build only loom and the channel crate, and reuse their other dependencies.
loom_test=(--features queen-channel/loom --test loom)

test_slow() {
  ignored_tests --test broker | grep ' slow' | grep -v '^random_api::' |
    QUEEN_TEST_BROKER=$target_dir/release/queen run_tests --test broker
}

# tests/all.sh has run these on io_uring, and `test_slow` runs the slow ones in every setup.
test_on_epoll() {
  tests_in_modules "${matrix_tests[*]}" --test broker | grep -v ' slow' |
    QUEEN_TEST_IO=epoll QUEEN_TEST_BROKER=$target_dir/release/queen run_tests --test broker
}

required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
# Only the last steps need it, so it gets the CPU time that the others leave unused.
fork_step "release build" chrt --idle 0 cargo build --release --locked --bin queen

step "clippy" cargo clippy --workspace --all-targets --test history --test scripts --locked -- -D warnings
step "clippy for the loom model" cargo clippy --workspace "${loom_test[@]}" --locked -- -D warnings
# `--examples` enables the features of dev-dependencies, so the crates that clippy has checked are reused.
step "documentation" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --lib --bins --examples
step "examples in doc comments" "${cargo_test[@]}" --doc

# These use the debug broker, which checks for overflow.
step "repeated kills" env QUEEN_TEST_KILLS=50 "${cargo_test[@]}" --test broker durable::kills
step "cluster history" "${cargo_test[@]}" --test history -- --nocapture
fork_step "random API requests" env QUEEN_RANDOM_API_SECONDS=60 "${cargo_test[@]}" --test broker random_api -- --ignored
step "overload in 256 MiB" python3 tests/memory_limit.py "$debug_broker" 256 3
step "training of the tuned build" env TMPDIR="$(fast_temp_dir)" python3 -B packaging/training/main.py "$debug_broker" --scale 0.002
step "dependencies" bash tests/dependencies.sh
step "Python, JavaScript and shell lint" bash tests/lint.sh
step "workflows" bash tests/workflows.sh
step "alert rules and Grafana queries" bash tests/support/promtool.sh
join_step

step "queues and jobs of the libraries" bash tests/clients/queues/run.sh
step "installing wrk and k6" bash loadtest/run.sh --install
step "wrk and k6 scripts" "${cargo_test[@]}" --test scripts
step "slow unit tests" "${cargo_test[@]}" --lib -- --ignored
step "wake-ups between cores, with loom" "${cargo_test[@]}" "${loom_test[@]}"
# No test of `tidy` matches. Without a suite of the root package, Cargo would build most crates again.
step "simulations with all seeds" "${cargo_test[@]}" --test simulation --test tidy -- "${seeded_tests[@]}"
join_step

if ! is_missing postgresql; then
  step "slow tests, on the release broker" test_slow
  step "epoll with each shard count, on the release broker" test_on_epoll
fi
# Nothing else may run, because load raises the counts by up to 3%.
step "instruction budget" bash bench/instructions/run.sh
summarize
