#!/usr/bin/env bash
# Checks the formatting of the Python and JavaScript files and lints them, with Ruff and Biome.
# Also compiles the TypeScript declarations.
# With --fix, it first corrects what those can. Installs Ruff under target/.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tuning/prerequisites.sh
require_venv
require_programs node:nodejs npm

venv=$target_dir/ruff
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check ruff==0.17.8
export RUFF_NO_CACHE=true
biome=(npx --yes @biomejs/biome@2.6.12 check --error-on-warnings)

if [ "${1:-}" = --fix ]; then
  "$venv/bin/ruff" check --fix-only
  "$venv/bin/ruff" format
  "${biome[@]}" --write
fi
"$venv/bin/ruff" check
"$venv/bin/ruff" format --check
"${biome[@]}"
npx --yes --package typescript@7.1.2 tsc --noEmit --strict --target es2022 --module preserve tests/clients/queues/types.ts
