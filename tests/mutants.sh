#!/usr/bin/env bash
# Tests a seeded sample of the mutants of cargo-mutants in the code for calls, topics, overload and
# end users, and prints those that no test catches. Installs cargo-mutants under target/ unless it
# is on PATH. It changes the sources in place, so do not edit them while it runs.
#
#   bash tests/mutants.sh [SEED [MUTANTS_PER_AREA]]
#   bash tests/mutants.sh --list [SEED [MUTANTS_PER_AREA]]   # only prints the sample
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

is_listing=false
if [ "${1:-}" = --list ]; then
  is_listing=true
  shift
fi
readonly seed=${1:-1} per_area=${2:-52} version=27.1.0
output=$(realpath -m "${CARGO_TARGET_DIR:-target}/mutants")
PATH=$PATH:$output/bin
command -v cargo-mutants >/dev/null ||
  cargo install --debug --locked --root "$output" --version "$version" cargo-mutants

# Patterns for the names of mutants. They omit the code that handles sockets, which only the
# black-box tests reach.
readonly messaging=src/ephemeral/messaging
readonly calls="$messaging/(home|message|mod|registrar|bus|calls/(callers|census|window|workers\
|service/broadcasts|service/registration))\.rs|src/ephemeral/(api/envelope|api/events|types/call)\.rs"
readonly topics="$messaging/topics/"
readonly overload="$messaging/(calls/(capacity|pool|service/mod)|scan_timer)\.rs"
readonly end_users="$messaging/calls/service/shares\.rs|src/server/session/end_users\.rs\
|src/types/user_limits\.rs|src/auth/(access|scope)\.rs|src/auth/token/mod\.rs.*(Principal::|session)"

all=$(cargo mutants --list --colors never --package queen-auth --package queen-ephemeral \
  --package queen-server --package queen-types)
sample=$(for area in "$calls" "$topics" "$overload" "$end_users"; do
  grep -E "^($area)" <<<"$all" | while read -r name; do
    echo "$(sha256sum <<<"$seed $name" | cut -c -16) $name"
  done | LC_ALL=C sort | sed -n "1,${per_area}s/^[^ ]* //p"
done)
if $is_listing; then
  echo "$sample"
  exit
fi
mapfile -t filters < <(sed 's/[][\\.*+?(){}|^$]/\\&/g; s/.*/--re=^&$/' <<<"$sample")
# `--re` does not filter the mutants that delete a field, so limit those to the sample's files.
mapfile -t -O "${#filters[@]}" filters < <(sed 's/:.*//; s/^/--file=/' <<<"$sample" | sort -u)

# Exit codes 2 and 3 report missed mutants and timeouts.
run_mutants() {
  cargo mutants --workspace --in-place --output "$output" --timeout 120 "${filters[@]}" \
    --cargo-arg=--config=profile.dev.package.queen-ephemeral.opt-level=0 "$@" || [[ $? == [23] ]]
}

mkdir -p "$output"
export CARGO_PROFILE_DEV_DEBUG=false RUST_BACKTRACE=0
export QUEEN_SIM_SEEDS=${QUEEN_SIM_SEEDS:-20} QUEEN_SIM_MESH_SEEDS=${QUEEN_SIM_MESH_SEEDS:-20}
export QUEEN_SIM_MESSAGING_SEEDS=${QUEEN_SIM_MESSAGING_SEEDS:-60}
# The unit tests of the mutated crate, and then the slower tests for the mutants that are left.
run_mutants
run_mutants --iterate --test-package queen-server,queen-simulation
echo "Survivors:"
cat "$output/mutants.out/missed.txt"
