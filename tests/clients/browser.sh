#!/usr/bin/env bash
# Tests the JavaScript library and server-sent events in Chromium, against target/debug/queen.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
source tests/support/playwright.sh
require_programs nginx openssl
require_node
npm install --loglevel=error --no-package-lock --no-audit --no-fund

export QUEEN_CORS_ORIGINS=http://app.example QUEEN_TENANCY_HEADER=on QUEEN_EPHEMERAL_REQUIRE_GRANT=off
export JWT_ENABLED=true JWT_SECRET=a-secret-for-the-browser-test-only
source tests/support/broker.sh
"$venv/bin/python" tests/clients/browser.py "$url" "$("$QUEEN_TEST_BROKER" token admin --tenant '*')"
"$venv/bin/python" tests/clients/event_streams.py "$QUEEN_TEST_BROKER"
