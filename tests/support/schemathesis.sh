#!/usr/bin/env bash
# Sends generated requests to target/debug/queen and checks the responses against /openapi.json.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh

require_programs curl python3
require_venv
venv=$target_dir/schemathesis
[ -d "$venv" ] || python3 -m venv "$venv"
# Both versions determine the requests that a seed produces.
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check schemathesis==4.32.5 hypothesis==6.187.2

source tests/support/broker.sh

export SCHEMATHESIS_HOOKS=$PWD/tests/support/schemathesis_hooks.py PYTHONDONTWRITEBYTECODE=1
cd "$work"
# A pause switch would make all later requests fail with 503, and a subscription never ends.
"$venv/bin/schemathesis" run "$url/openapi.json" --seed "${QUEEN_TEST_SEED:-1}" --max-examples 15 \
  --phases coverage,fuzzing --exclude-name-regex '^POST /api/v1/system/|/subscribe$' \
  --checks no_internal_error,status_code_conformance,content_type_conformance,response_schema_conformance \
  --suppress-health-check all --warnings off --generation-database none --request-timeout 120 --no-color
