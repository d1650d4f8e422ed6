#!/usr/bin/env bash
# Installs the benchmark's system packages and runs bench/record.py. Pass --help for the options.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
source "$root/tuning/prerequisites.sh"

require_rust
require_programs python3 node:nodejs npm
[[ "$*" == *--nats-server* ]] || require_programs nats-server
[[ "$*" == *--redis-server* ]] || require_programs redis-check-rdb:redis-tools
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
PATH=$PATH:/usr/sbin exec python3 "$root/bench/record.py" "$@"
