#!/usr/bin/env bash
# Runs the slow checks: clippy, cargo-deny, long fault runs, the release artifacts, the dashboard, every
# benchmark at a tiny size, the glommio build and the instruction budget.
# Installs the tools that they need, such as wrk, k6, Redis, NATS, HAProxy, nginx and valgrind.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh

require_programs git python3
cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
cargo_test=(cargo test --workspace --no-fail-fast --locked)
glommio=(--features queen-broker/glommio)

# Prints each linked package of another project, with its features.
features() {
  cargo tree --workspace --locked --edges normal,dev,no-proc-macro --prefix none --format '{p} [{f}]' "$@" |
    sed '/^queen-/d; s/ (\*)$//' | sort -u
}

# Fails if glommio adds a feature to a shared package, because most of the workspace would then be
# built and linted twice. To fix that, enable the feature in tests/support/Cargo.toml.
check_shared_features() {
  ! comm -23 <(features) <(features "${glommio[@]}") | grep .
}

required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
# Only the last step needs it, so it gets the CPU time that the others leave unused.
fork_step "release build" chrt --idle 0 cargo build --release --locked --bin queen

step "clippy" cargo clippy --workspace --all-targets --test scripts --locked -- -D warnings
step "repeated kills" env QUEEN_TEST_KILLS=50 "${cargo_test[@]}" --test broker durable::kills
step "cluster history" "${cargo_test[@]}" --test history -- --nocapture

fork_step "random API requests" env QUEEN_RANDOM_API_SECONDS=60 "${cargo_test[@]}" --test broker random_api
step "overload in 256 MiB" python3 tests/memory_limit.py target/debug/queen 256 3
step "dependencies" bash tests/dependencies.sh
step "release artifacts" bash tests/package.sh
step "workflows" bash tests/workflows.sh
step "alert rules and Grafana queries" bash tests/support/promtool.sh
join_step
step "dashboard" bash tests/clients/dashboard.sh
step "JavaScript library in Chromium" bash tests/clients/browser.sh

step "installing wrk and k6" bash loadtest/run.sh --install
step "wrk and k6 scripts" "${cargo_test[@]}" --test scripts
step "microbenchmarks" "${cargo_test[@]}" --bench micro

port=26632
cluster=(env TMPDIR="$(fast_temp_dir)" bash tuning/cluster.sh --broker target/debug/queen --port "$port")
for proxy in haproxy nginx; do
  step "cluster behind $proxy" "${cluster[@]}" --proxy "$proxy" -- python3 tests/clients/load_balancer.py
done
step "deploys through HAProxy" env QUEEN_TEST_HAPROXY="$(PATH=$PATH:/usr/sbin command -v haproxy)" \
  "${cargo_test[@]}" --test broker deploys_lose_no_calls
step "k6 through HAProxy" "${cluster[@]}" -- bash loadtest/run.sh k6 request_reply --tiny --url "http://127.0.0.1:$port"
fork_step "Rust SDK through HAProxy" "${cluster[@]}" -- env QUEEN_LIVE_URL="http://127.0.0.1:$port" bash tests/clients/rust-live.sh
step "Schemathesis" bash tests/support/schemathesis.sh
join_step

# The builds with glommio replace target/debug/queen.
cp target/debug/queen target/queen-without-glommio
fork_step "comparison with NATS and Redis" bash bench/compare/run.sh --tiny --broker target/queen-without-glommio \
  --data-dir "$(fast_temp_dir)" --out target/bench-smoke
step "same dependency features with glommio" check_shared_features
step "clippy with glommio" cargo clippy --workspace --locked "${glommio[@]}" --lib --test broker -- -D warnings
step "building with glommio" "${cargo_test[@]}" "${glommio[@]}" --test broker --test http_conformance --no-run
join_step
if [ "$(ulimit -l)" = unlimited ] || [ "$(ulimit -l)" -ge 512 ]; then
  step "tests on glommio" env QUEEN_TEST_IO=glommio "${cargo_test[@]}" "${glommio[@]}" --test broker -- \
    network:: ephemeral:: server:: sessions:: --skip cluster:: --skip postgres::
  step "HTTP conformance with glommio" "${cargo_test[@]}" "${glommio[@]}" --test http_conformance
else
  step "tests on glommio" echo "NOTE: glommio needs 512 KiB of lockable memory (ulimit -l)"
fi

join_step
step "instruction budget" bash bench/instructions/run.sh
summarize
