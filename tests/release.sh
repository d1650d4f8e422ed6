#!/usr/bin/env bash
# Runs the checks that only a release needs: the packages, installation from git, Schemathesis, hostile clients,
# browsers, load balancers, bench/compare and bench/scale at a tiny size, network faults, upgrades, and glommio.
#
#   bash tests/release.sh [OLD_BROKER [OLD_SOURCES]]
#
# With the executable of the previous release, it also opens that release's data. With its source tree,
# it makes a rolling upgrade, so omit that if the changelog asks for a full stop.
set -euo pipefail
old_broker=${1:+$(realpath -e "$1")}
old_sources=${2:+$(realpath -e "$2")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh
require_postgresql
require_programs git python3 openssl
install_test_programs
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

test_every_setup() {
  tests_in_modules "${matrix_tests[*]}" --test broker | grep -v ' slow' |
    QUEEN_TEST_BROKER=$target_dir/release/queen run_tests --test broker
}

test_on_glommio() {
  tests_in_modules '.*(network|ephemeral|server|sessions)::' "${glommio[@]}" --test broker |
    grep -vE 'cluster::|postgres::' | QUEEN_TEST_IO=glommio run_tests "${glommio[@]}" --test broker
}

required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
step "release artifacts" bash tests/package.sh
step "installation from git" bash tests/install.sh
step "Schemathesis" bash tests/support/schemathesis.sh
step "dashboard" bash tests/clients/dashboard.sh
step "JavaScript library in Chromium" bash tests/clients/browser.sh
step "shop example" bash tests/clients/shop.sh

port=26632
cluster=(env TMPDIR="$(fast_temp_dir)" bash tuning/cluster.sh --broker "$debug_broker" --port "$port")
for proxy in haproxy nginx; do
  step "cluster behind $proxy" "${cluster[@]}" --proxy "$proxy" -- python3 tests/clients/load_balancer.py
  step "limits and tenants of $proxy" python3 tests/clients/proxy_limits.py "$proxy" "$debug_broker"
done
step "deploys through HAProxy" env QUEEN_TEST_HAPROXY="$(PATH=$PATH:/usr/sbin command -v haproxy)" \
  "${cargo_test[@]}" --test broker deploys_lose_no_calls -- --ignored
step "installing wrk and k6" bash loadtest/run.sh --install
step "k6 through HAProxy" "${cluster[@]}" -- bash loadtest/run.sh k6 request_reply --tiny --url "http://127.0.0.1:$port"
step "Rust SDK through HAProxy" env QUEEN_ENCRYPTION_KEY="$(printf '%064d' 1)" "${cluster[@]}" -- \
  env QUEEN_LIVE_URL="http://127.0.0.1:$port" bash tests/clients/rust-live.sh

required_step "release build" cargo build --release --locked --bin queen
step "every setup, on the release broker" test_every_setup
step "hostile clients" tests/clients/.venv/bin/python -B tests/hostile/check.py "$target_dir/release/queen" --seconds 5
step "comparisons and scaling" bash bench/compare/run.sh --tiny --broker "$debug_broker" \
  --data-dir "$(fast_temp_dir)" --out "$target_dir/bench-smoke"
step "every feature at two sizes" bash bench/scale/run.sh --tiny --broker "$target_dir/release/queen"
if as_root unshare --net --pid --fork --mount-proc true; then
  step "faults of one broker" bash bench/faults/run.sh --broker "$target_dir/release/queen" --jobs 3
else
  skip "the faults of one broker" "they need root and network namespaces"
fi
step "rolling upgrade to a simulated next release" bash tests/soak/next_release.sh
if [ -n "$old_broker" ]; then
  step "data of the previous release" tests/upgrade.py "$old_broker" "$target_dir/release/queen"
fi
if [ -n "$old_sources" ]; then
  step "rolling upgrade from the previous release" bash tests/soak/run.sh --broker "$target_dir/release/queen" \
    --old-broker "$old_broker" --old-sources "$old_sources"
fi

step "same dependency features with glommio" check_shared_features
step "clippy with glommio" cargo clippy --workspace --locked "${glommio[@]}" --lib --test broker -- -D warnings
# This replaces the debug broker.
step "building with glommio" "${cargo_test[@]}" "${glommio[@]}" --test broker --test http_conformance --no-run
if [ "$(ulimit -l)" = unlimited ] || [ "$(ulimit -l)" -ge 512 ]; then
  step "tests on glommio" test_on_glommio
  step "HTTP conformance with glommio" "${cargo_test[@]}" "${glommio[@]}" --test http_conformance
else
  skip "the tests on glommio" "it needs 512 KiB of lockable memory (ulimit -l)"
fi
summarize
