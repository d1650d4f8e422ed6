#!/usr/bin/env bash
# Installs what the scale benchmark needs and runs main.py. Pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../../tuning/prerequisites.sh"

if [[ "$*" != *--help* ]]; then
  [[ "$*" == *--broker* && "$*" == *--rust-client* ]] || require_rust
  require_postgresql
  require_programs python3 /usr/bin/time:time
  require_node
  require_venv
  QUEEN_PG_BIN=$(postgresql_bin_dir)
  export QUEEN_PG_BIN
fi
TMPDIR=$(fast_temp_dir) PYTHONPATH=$here/../compare exec python3 -B "$here/main.py" "$@"
