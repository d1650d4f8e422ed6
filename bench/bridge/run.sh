#!/usr/bin/env bash
# Measures the latency that `queen reply --http` adds.
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
if [ "${1:-}" = --help ]; then
  echo "Usage: run.sh [BINARY [CALLS]]. The defaults are a new release build and 20000 calls per route."
  exit
fi
source "$here/../../tuning/prerequisites.sh"

require_programs node:nodejs npm
(cd "$checkout/clients/javascript" && npm install --loglevel=error --no-package-lock --no-audit --no-fund)
if [ $# = 0 ]; then
  require_rust
  cargo build --release --locked --manifest-path "$checkout/Cargo.toml"
  set -- "$target_dir/release/queen"
fi
exec node "$here/latency.mjs" "$@"
