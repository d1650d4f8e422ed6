#!/usr/bin/env bash
# Installs what the tail latency benchmark needs and runs main.py. Pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../../tuning/prerequisites.sh"

[[ "$*" == *--broker* ]] || require_rust
require_postgresql
require_programs python3 openssl chrt:util-linux
QUEEN_PG_BIN=$(postgresql_bin_dir) TMPDIR=$(fast_temp_dir) PYTHONPATH=$here/../compare exec python3 "$here/main.py" "$@"
