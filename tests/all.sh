#!/usr/bin/env bash
# Runs the correctness tests, after installing what they need (Debian or Ubuntu). Needs root or sudo
# only to install missing system packages.
# Clippy, benchmark smoke runs, the glommio build and long fault runs are in tests/extended.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/support/steps.sh

cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
require_programs curl python3 node:nodejs npm pgbouncer
compgen -G '/usr/lib/*/libnss_wrapper.so' >/dev/null || apt_install libnss-wrapper
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
venv=$PWD/tests/clients/.venv
if ! "$venv/bin/python" -c 'import queen' 2>/dev/null; then
  say "installing the Python SDK"
  python3 -m venv "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check queen-mq==2.6.0
fi
say "installing the client libraries"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --editable clients/python \
  gunicorn==27.0.1 pytest==9.2.0 opentelemetry-sdk==1.45.2 # For the examples.
(cd clients/javascript && npm install --loglevel=error --no-package-lock --no-audit --no-fund)
export QUEEN_TEST_PYTHON=${QUEEN_TEST_PYTHON:-$venv/bin/python}
export QUEEN_TEST_NODE=${QUEEN_TEST_NODE:-node}

cargo_test=(cargo test --workspace --no-fail-fast --locked)
step "formatting" cargo fmt --all --check
required_step "building the broker and the tests" "${cargo_test[@]}" --no-run
step "tests" "${cargo_test[@]}"
step "live tests of the Rust SDK" env QUEEN_BROKER=target/debug/queen bash tests/clients/rust-live.sh
summarize
