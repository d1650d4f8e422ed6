#!/usr/bin/env bash
# Installs what the comparison needs and runs main.py. Pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../../tuning/prerequisites.sh"

require_rust
require_postgresql
require_programs python3 openssl wrk
require_node
[[ "$*" == *--nats-server* ]] || require_programs nats-server
[[ "$*" == *--redis-server* ]] || require_programs redis-check-rdb:redis-tools
require_venv
QUEEN_PG_BIN=$(postgresql_bin_dir) PATH=$PATH:/usr/sbin exec python3 "$here/main.py" "$@"
