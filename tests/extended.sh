#!/usr/bin/env bash
# Runs the slow checks: clippy, the tests that tests/all.sh leaves out, long fault runs, the dashboard,
# load balancers and the instruction budget.
# Installs the tools that they need, such as wrk, k6, Chromium, HAProxy, nginx and valgrind.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh
install_test_programs
require_programs git
cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
glommio=(--features queen-broker/glommio)

# Prints each linked package of another project, with its features.
features() {
  cargo tree --workspace --locked --edges normal,dev,no-proc-macro --prefix none --format '{p} [{f}]' "$@" |
    sed '/^queen-/d; s/ (\*)$//' | sort -u
}

# Fails if glommio adds a feature to a shared package, because most of the workspace would then be
# linted twice. To fix that, enable the feature in tests/support/Cargo.toml.
check_shared_features() {
  ! comm -23 <(features) <(features "${glommio[@]}") | grep .
}

# Runs the black-box tests that tests/all.sh skips, or runs with only one setup.
test_release_broker() {
  { ignored_tests --test broker | grep ' slow' && tests_in_modules "${matrix_tests[*]}" --test broker; } |
    grep -v '^random_api::' | QUEEN_TEST_BROKER=$target_dir/release/queen run_tests --test broker
}

required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
# Only the last steps need it, so it gets the CPU time that the others leave unused.
fork_step "release build" chrt --idle 0 cargo build --release --locked --bin queen

step "clippy" cargo clippy --workspace --all-targets --test history --test scripts --locked -- -D warnings
step "same dependency features with glommio" check_shared_features
step "clippy with glommio" cargo clippy --workspace --locked "${glommio[@]}" --lib --test broker -- -D warnings
step "documentation" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked
step "examples in doc comments" "${cargo_test[@]}" --doc

# These use the debug broker, which checks for overflow.
step "repeated kills" env QUEEN_TEST_KILLS=50 "${cargo_test[@]}" --test broker durable::kills
step "cluster history" "${cargo_test[@]}" --test history -- --nocapture
fork_step "random API requests" env QUEEN_RANDOM_API_SECONDS=60 "${cargo_test[@]}" --test broker random_api -- --ignored
step "overload in 256 MiB" python3 tests/memory_limit.py "$debug_broker" 256 3
step "dependencies" bash tests/dependencies.sh
step "Python and JavaScript lint" bash tests/lint.sh
step "workflows" bash tests/workflows.sh
step "alert rules and Grafana queries" bash tests/support/promtool.sh
join_step

step "queues and jobs of the libraries" bash tests/clients/queues/run.sh
step "dashboard" bash tests/clients/dashboard.sh
step "JavaScript library in Chromium" bash tests/clients/browser.sh
fork_step "shop example" bash tests/clients/shop.sh
step "installing wrk and k6" bash loadtest/run.sh --install
step "wrk and k6 scripts" "${cargo_test[@]}" --test scripts
join_step

port=26632
cluster=(env TMPDIR="$(fast_temp_dir)" bash tuning/cluster.sh --broker "$debug_broker" --port "$port")
for proxy in haproxy nginx; do
  step "cluster behind $proxy" "${cluster[@]}" --proxy "$proxy" -- python3 tests/clients/load_balancer.py
  step "limits of $proxy" python3 tests/clients/proxy_limits.py "$proxy"
done
step "deploys through HAProxy" env QUEEN_TEST_HAPROXY="$(PATH=$PATH:/usr/sbin command -v haproxy)" \
  "${cargo_test[@]}" --test broker deploys_lose_no_calls -- --ignored
step "k6 through HAProxy" "${cluster[@]}" -- bash loadtest/run.sh k6 request_reply --tiny --url "http://127.0.0.1:$port"
fork_step "Rust SDK through HAProxy" "${cluster[@]}" -- env QUEEN_LIVE_URL="http://127.0.0.1:$port" bash tests/clients/rust-live.sh
step "slow unit tests" chrt --idle 0 "${cargo_test[@]}" --lib -- --ignored
step "simulations" chrt --idle 0 "${cargo_test[@]}" --test simulation
join_step

join_step
fork_step "hostile clients in 256 MiB" tests/clients/.venv/bin/python -B tests/hostile/check.py \
  "$target_dir/release/queen" --memory-mib 256 --tls off --seconds 2
is_missing postgresql || step "slow tests and all setups, on the release broker" test_release_broker
join_step
# Nothing else may run, because load raises the counts by up to 3%.
step "instruction budget" bash bench/instructions/run.sh
summarize
