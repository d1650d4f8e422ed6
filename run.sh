#!/usr/bin/env bash
# Installs missing prerequisites, builds the broker and starts it. Arguments go to the broker.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
source tuning/prerequisites.sh

require_rust

uses_embedded_postgresql() {
  [ "${QUEEN_DURABLE:-}" != off ] && [ -z "${DATABASE_URL:-}${PG_HOST:-}" ]
}

if uses_embedded_postgresql && ! require_postgresql; then
  say "PostgreSQL could not be installed, so only ephemeral queues will be available."
  say "For durable queues, install its server package (Debian: postgresql, Fedora: postgresql-server),"
  say "or set QUEEN_PG_BIN to the directory of initdb, or DATABASE_URL to a running server."
fi

say "building (the first build takes 5 to 15 minutes on two cores)"
cargo build --release --locked --bin queen
say "starting the broker; press Ctrl-C to stop it"
exec "$target_dir/release/queen" "$@"
