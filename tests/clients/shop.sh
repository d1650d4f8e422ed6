#!/usr/bin/env bash
# Tests examples/shop in Chromium, with target/debug/queen. Leaves a screenshot in target/shop.png.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
source tests/support/playwright.sh

export SHOP_BROKER=${QUEEN_TEST_BROKER:-$target_dir/debug/queen}
TMPDIR=$(fast_temp_dir) "$venv/bin/python" -B tests/clients/shop.py "$target_dir/shop.png"
