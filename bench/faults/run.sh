#!/usr/bin/env bash
# Installs what the fault benchmark needs and runs main.py as root. Pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../../tuning/prerequisites.sh"

require_postgresql
require_programs python3 ip:iproute2 unshare:util-linux
if [[ "$*" != *--broker* && "$*" != *--help* ]]; then
  require_rust
  (cd "$here/../.." && cargo build --release --locked --bin queen)
  set -- --broker "$target_dir/release/queen" "$@"
fi
python=${QUEEN_TEST_PYTHON:-$target_dir/faults/bin/python}
if [ -z "${QUEEN_TEST_PYTHON:-}" ]; then
  require_venv
  [ -x "$python" ] || python3 -m venv "$target_dir/faults"
  "$python" -m pip install --quiet --disable-pip-version-check aiohttp --editable "$here/../../clients/python"
fi
as_root env QUEEN_PG_BIN="$(postgresql_bin_dir)" TMPDIR="$(fast_temp_dir)" PYTHONPATH="$here/../../clients/python" \
  no_proxy='*' "$python" -B "$here/main.py" "$@"
