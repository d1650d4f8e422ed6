#!/usr/bin/env bash
# Measures the broker at several shard counts. Installs what sweep/main.py needs; pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../tuning/prerequisites.sh"

[[ "$*" == *--broker* || "$*" == *--help* ]] || require_rust
require_programs python3 wrk curl taskset:util-linux
PYTHONPATH=$here/../bench/compare exec python3 "$here/sweep/main.py" "$@"
