#!/usr/bin/env bash
# Runs the checks that only a release needs: the packages, Schemathesis, hostile clients, every comparison
# with NATS and Redis at a tiny size, network faults, upgrades, and the tests on glommio.
#
#   bash tests/release.sh [OLD_BROKER OLD_SOURCES]
#
# With the executable and the source tree of the previous release, it also upgrades from that release.
set -euo pipefail
old_broker=${1:+$(realpath -e "$1")}
old_sources=${1:+$(realpath -e "${2:?the source tree of the previous release is required}")}
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh
require_postgresql
require_programs git python3 openssl
install_test_programs
glommio=(--features queen-broker/glommio)

test_on_glommio() {
  tests_in_modules '.*(network|ephemeral|server|sessions)::' "${glommio[@]}" --test broker |
    grep -vE 'cluster::|postgres::' | QUEEN_TEST_IO=glommio run_tests "${glommio[@]}" --test broker
}

required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
step "release artifacts" bash tests/package.sh
step "Schemathesis" bash tests/support/schemathesis.sh
required_step "release build" cargo build --release --locked --bin queen
step "hostile clients" tests/clients/.venv/bin/python -B tests/hostile/check.py "$target_dir/release/queen" --seconds 5
step "comparison with NATS and Redis" bash bench/compare/run.sh --tiny --broker "$debug_broker" \
  --data-dir "$(fast_temp_dir)" --out "$target_dir/bench-smoke"
if as_root unshare --net --pid --fork --mount-proc true; then
  step "faults of one broker" bash bench/faults/run.sh --broker "$target_dir/release/queen" --jobs 3
else
  skip "the faults of one broker" "they need root and network namespaces"
fi
step "rolling upgrade to a simulated next release" bash tests/soak/next_release.sh
if [ -n "$old_broker" ]; then
  step "data of the previous release" tests/upgrade.py "$old_broker" "$target_dir/release/queen"
  step "rolling upgrade from the previous release" bash tests/soak/run.sh --broker "$target_dir/release/queen" \
    --old-broker "$old_broker" --old-sources "$old_sources"
fi

# This replaces the debug broker.
step "building with glommio" "${cargo_test[@]}" "${glommio[@]}" --test broker --test http_conformance --no-run
if [ "$(ulimit -l)" = unlimited ] || [ "$(ulimit -l)" -ge 512 ]; then
  step "tests on glommio" test_on_glommio
  step "HTTP conformance with glommio" "${cargo_test[@]}" "${glommio[@]}" --test http_conformance
else
  skip "the tests on glommio" "it needs 512 KiB of lockable memory (ulimit -l)"
fi
summarize
