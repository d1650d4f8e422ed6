#!/usr/bin/env bash
# Installs the benchmark's dependencies and runs bench/record.py. Pass --help for the options.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
source "$root/tuning/prerequisites.sh"

require_rust
require_programs python3 node:nodejs npm
[[ "$*" == *--nats-server* ]] || require_programs nats-server
python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv
venv=$root/bench/clients/.venv
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
"$venv/bin/pip" install --quiet --disable-pip-version-check nats-py==2.17.0 -e "$root/clients/python"
for dir in clients/javascript bench/clients; do
  (cd "$root/$dir" && npm install --loglevel=error --no-package-lock --no-audit --no-fund)
done
PATH=$PATH:/usr/sbin exec "$venv/bin/python" "$root/bench/record.py" "$@"
