#!/usr/bin/env bash
# Takes docs/dashboard.png. Usage: dashboard_screenshot.sh QUEEN_BINARY
set -euo pipefail
QUEEN_TEST_BROKER=$(realpath "${1:?usage: dashboard_screenshot.sh QUEEN_BINARY}")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
source tests/support/playwright.sh
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --editable clients/python

source tests/support/broker.sh
"$venv/bin/python" -B tests/clients/dashboard_screenshot.py "$url" docs/dashboard.png
