#!/usr/bin/env bash
# Installs what the instruction budget needs and runs main.py. Pass --help for the options.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
source "$here/../../tuning/prerequisites.sh"

require_rust
require_programs python3 valgrind
exec python3 "$here/main.py" "$@"
