#!/usr/bin/env bash
# Tests the dashboard of target/debug/queen in Chromium. Leaves screenshots in target/dashboard.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh

require_programs curl python3 chromium
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
venv=$PWD/target/playwright
[ -d "$venv" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check playwright==1.66.1

export QUEEN_TENANCY_HEADER=on JWT_ENABLED=true JWT_SECRET=a-secret-for-the-dashboard-test-only
source tests/support/broker.sh
"$venv/bin/python" tests/clients/dashboard.py "$url" target/debug/queen target/dashboard
