#!/usr/bin/env bash
# Checks the formatting of the Python and JavaScript files and lints them, with Ruff and Biome.
# Also checks the types that the libraries declare, and checks new files with mypy, tsc and ShellCheck.
# With --fix, it first corrects what Ruff and Biome can. Installs ShellCheck with apt-get, and the other tools under target/.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tuning/prerequisites.sh
source tests/lint/new_files.sh
require_venv
require_programs git shellcheck
require_node

tools=$target_dir/lint
[ -x "$tools/venv/bin/pip" ] || python3 -m venv "$tools/venv"
"$tools/venv/bin/python" -m pip install --quiet --disable-pip-version-check --requirement tests/lint/requirements.txt
cp tests/lint/package.json "$tools"
(cd "$tools" && npm install --loglevel=error --no-audit --no-fund --ignore-scripts >/dev/null)
PATH=$tools/venv/bin:$tools/node_modules/.bin:$PATH
export RUFF_NO_CACHE=true

if [ "${1:-}" = --fix ]; then
  ruff check --fix-only
  ruff format
  biome check --error-on-warnings --write
fi
ruff check
ruff format --check
biome check --error-on-warnings
tsc --noEmit --strict --target es2024 --module preserve tests/clients/queues/types.ts
MYPYPATH=clients/python mypy --strict --python-version 3.10 --follow-imports silent --cache-dir "$tools/mypy_cache" \
  tests/clients/queues/signatures.py
check_new_files "$tools"
