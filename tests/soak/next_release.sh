#!/usr/bin/env bash
# Builds a copy of this tree with one more column, and checks an upgrade to that copy and back.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
require_rust

# The load saturates the machine, so a debug broker would miss the clients' timeouts.
build=(cargo build --release --locked --bin queen)
"${build[@]}"

sources=$PWD
old_broker=$target_dir/release/queen
dir=$(mktemp -d "$target_dir/next-release.XXXXXX")
trap 'rm -rf "$dir"' EXIT
git ls-files -z | xargs -0 cp -a --parents -t "$dir"
mkdir "$dir/target"
cp -a "$target_dir"/{release,jemalloc.site} "$dir/target"
cd "$dir"

# edit FILE SED_SCRIPT
edit() {
  sed -E -i.before "$2" "$1"
  if cmp -s "$1" "$1.before"; then say "this edit no longer applies to $1: $2" && exit 1; fi
}

column="ALTER TABLE queen.durable_cursor ADD later integer NOT NULL DEFAULT 0;"
echo "$column" >>src/postgres/schema/tables.sql
edit src/postgres/schema/mod.rs \
  "/^const MIGRATIONS/,/^\];/ s/^\];/Migration { oldest_release: env!(\"CARGO_PKG_VERSION\"), sql: \"$column\" }];/"

"${build[@]}" --target-dir target
new_broker=$dir/target/release/queen

bash "$sources/tests/soak/run.sh" --broker "$new_broker" --old-broker "$old_broker" --logs .
text="migrating the database schema"
grep -c "$text" broker-*.log || { say "no broker has logged: $text" && exit 1; }
tests/upgrade.py "$old_broker" "$new_broker"
