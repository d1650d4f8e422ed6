#!/usr/bin/env bash
# Runs the lints and the correctness tests, after installing what they need (Debian or Ubuntu).
# Benchmark smoke runs, the glommio build and long fault runs are in tests/extended.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh

require_programs curl python3 node:nodejs npm pgbouncer
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
venv=$PWD/tests/clients/.venv
if ! "$venv/bin/python" -c 'import queen' 2>/dev/null; then
  say "installing the Python SDK"
  python3 -m venv "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check queen-mq==2.6.0
fi
say "installing the client libraries"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --editable clients/python
(cd clients/javascript && npm install --loglevel=error --no-package-lock --no-audit --no-fund)
export QUEEN_TEST_PYTHON=${QUEEN_TEST_PYTHON:-$venv/bin/python}
export QUEEN_TEST_NODE=${QUEEN_TEST_NODE:-node}

step "formatting" cargo fmt --all --check
step "tests" cargo test --workspace --no-fail-fast --locked
step "clippy" cargo clippy --workspace --all-targets --test scripts --locked -- -D warnings
step "live tests of the Rust SDK" env QUEEN_BROKER=target/debug/queen bash tests/clients/rust-live.sh
summarize
