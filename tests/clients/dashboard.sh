#!/usr/bin/env bash
# Tests the dashboard of target/debug/queen in Chromium. Leaves screenshots in target/dashboard.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
source tests/support/playwright.sh
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --editable clients/python

export QUEEN_TENANCY_HEADER=on JWT_ENABLED=true JWT_SECRET=a-secret-for-the-dashboard-test-only
# One tenant may use half of this, and the test creates 100,000 queues.
export QUEEN_EPHEMERAL_MAX_BYTES=$((512 << 20))
export QUEEN_STALL_MS=2000
source tests/support/broker.sh
"$venv/bin/python" -B tests/clients/dashboard.py "$url" "$QUEEN_TEST_BROKER" "$target_dir/dashboard"
