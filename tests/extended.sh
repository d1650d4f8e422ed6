#!/usr/bin/env bash
# Runs the slow checks: clippy, cargo-deny, long fault runs, the release artifacts, the dashboard, every
# benchmark at a tiny size, and the glommio build.
# Installs the tools that they need, such as wrk, k6, Redis, NATS, HAProxy, nginx and valgrind.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh

require_programs git
cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
cargo_test=(cargo test --workspace --no-fail-fast --locked)

# Prints each linked package with its features.
features() {
  cargo tree --workspace --locked --edges normal,dev,no-proc-macro --prefix none --format '{p} [{f}]' "$@" |
    sed 's/ (\*)$//' | sort -u
}

# Fails if queen-loadtest adds a feature to a package that tests/all.sh builds without it.
check_shared_features() {
  ! comm -13 <(features) <(features --exclude queen-loadtest) | grep .
}

step "clippy" cargo clippy --workspace --all-targets --test scripts --locked -- -D warnings
step "same dependency features as tests/all.sh" check_shared_features
required_step "building the load generator" "${cargo_test[@]}" --no-run
step "tests of the load generator" cargo test --package queen-broker --package queen-loadtest --no-fail-fast --locked \
  --lib --bin queen-loadtest --test generator

step "repeated kills" env QUEEN_TEST_KILLS=50 "${cargo_test[@]}" --test broker durable::kills
step "cluster history" "${cargo_test[@]}" --test history -- --nocapture

fork_step "random API requests" env QUEEN_RANDOM_API_SECONDS=60 "${cargo_test[@]}" --test broker random_api
step "dependencies" bash tests/dependencies.sh
step "release artifacts" bash tests/package.sh
step "workflows" bash tests/workflows.sh
step "alert rules and Grafana queries" bash tests/support/promtool.sh
join_step
step "dashboard" bash tests/clients/dashboard.sh
step "JavaScript library in Chromium" bash tests/clients/browser.sh

step "installing wrk and k6" bash loadtest/run.sh --install
step "wrk and k6 scripts" "${cargo_test[@]}" --test scripts
step "microbenchmarks" "${cargo_test[@]}" --bench '*'
step "instruction counts" bash bench/instructions.sh --tiny

require_programs python3
port=26632
in_memory=(env TMPDIR="$(fast_temp_dir)")
cluster=("${in_memory[@]}" bash tuning/cluster.sh --broker target/debug/queen --port "$port")
for proxy in haproxy nginx; do
  step "cluster behind $proxy" "${cluster[@]}" --proxy "$proxy" -- python3 tests/clients/load_balancer.py
done
step "deploys through HAProxy" env QUEEN_TEST_HAPROXY="$(PATH=$PATH:/usr/sbin command -v haproxy)" \
  "${cargo_test[@]}" --test broker deploys_lose_no_calls
step "k6 through HAProxy" "${cluster[@]}" -- bash loadtest/run.sh k6 request_reply --tiny --url "http://127.0.0.1:$port"
fork_step "Rust SDK through HAProxy" "${cluster[@]}" -- env QUEEN_LIVE_URL="http://127.0.0.1:$port" bash tests/clients/rust-live.sh
step "Schemathesis" bash tests/support/schemathesis.sh
join_step

smoke_run() {
  step "load test: $*" "${in_memory[@]}" target/debug/queen-loadtest "$@" --broker target/debug/queen --rounds 1
}
briefly=(--duration-s 0.3 --warmup-s 0.1)
delivery=(--delivery-rate 200 --delivery-duration-s 0.5)
# Each scenario waits until the previous one's data has been swept.
fork_step "load test: durable" "${in_memory[@]}" RETENTION_INTERVAL=100 target/debug/queen-loadtest durable --no-verdict \
  "${briefly[@]}" --partitions 200 --stored 2000 --retained 5000 --broker target/debug/queen --rounds 1
smoke_run compare --no-verdict "${briefly[@]}" "${delivery[@]}" --connections 1,4 --parked 4
# Includes `queen-loadtest peers`, `memory` and `jetstream`. Leaves out the Rust clients, which are a separate build.
step "comparison with NATS and Redis" bash bench/record.sh --parts clients servers memory durable \
  --rows 'python|javascript' --broker target/debug/queen --loadtest target/debug/queen-loadtest \
  --rounds 1 --duration-s 0.3 --server-duration-s 0.3 --messages 5000 \
  --data-dir "$(fast_temp_dir)" --out target/bench-smoke
smoke_run cluster "${briefly[@]}"
join_step

require_programs python3 openssl
smoke_run compare --tls --duration-s 0.05
smoke_run overload --no-verdict --duration-s 1 --connections 4
step "forged tokens" python3 bench/forged_tokens.py target/debug/queen 0.3
step "isolation" python3 bench/isolation.py target/debug/queen 3000 1
step "scaling" python3 bench/scaling.py target/debug/queen target/debug/queen-loadtest 0.3

glommio=(--features queen-broker/glommio)
step "clippy with glommio" cargo clippy --workspace --locked "${glommio[@]}" --lib --test broker -- -D warnings
if [ "$(ulimit -l)" = unlimited ] || [ "$(ulimit -l)" -ge 512 ]; then
  step "tests on glommio" env QUEEN_TEST_IO=glommio "${cargo_test[@]}" "${glommio[@]}" --test broker -- \
    network:: ephemeral:: server:: sessions:: --skip cluster:: --skip postgres::
  step "HTTP conformance with glommio" "${cargo_test[@]}" "${glommio[@]}" --test http_conformance
  smoke_run compare --runtimes "${briefly[@]}" "${delivery[@]}" --connections 1,4 --parked 4
else
  step "tests on glommio" echo "NOTE: glommio needs 512 KiB of lockable memory (ulimit -l)"
fi
summarize
