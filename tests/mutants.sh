#!/usr/bin/env bash
# Tests a seeded sample of the mutants of cargo-mutants in the code of the areas below, and prints
# those that no test catches. Installs cargo-mutants under target/ unless it is on PATH.
# It changes the sources in place, so do not edit them while it runs.
#
#   bash tests/mutants.sh [--list] [--areas AREA,...] [SEED [MUTANTS_PER_AREA]]
#
# The first six areas take about 25 minutes on two cores. `--list` only prints the sample.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

readonly all_areas=accounts,retries,ranking,overload,shares,quotas,cursors,removals,eviction,exclusion,gaps,scanner,reader
is_listing=false selected=$all_areas
while [[ ${1:-} == --* ]]; do
  case $1=${2:-} in
    --list=*) is_listing=true && shift ;;
    --areas=[a-z]*) selected=$2 && shift 2 ;;
    *) echo "invalid argument: $1; see the top of tests/mutants.sh for usage" >&2 && exit 2 ;;
  esac
done
for area in ${selected//,/ }; do
  [[ ,$all_areas, == *,"$area",* ]] || { echo "unknown area $area; choose from $all_areas" >&2 && exit 2; }
done
readonly seed=${1:-1} per_area=${2:-15} version=27.1.0
output=$(realpath -m "${CARGO_TARGET_DIR:-target}/mutants")
PATH=$PATH:$output/bin
command -v cargo-mutants >/dev/null ||
  cargo install --debug --locked --root "$output" --version "$version" cargo-mutants

# Each area is a pattern for the names of mutants: files, or functions of a file. It omits the code
# that only the black-box tests reach.
readonly calls=src/messaging/calls shard=src/ephemeral/shard registry=src/ephemeral/registry
declare -A patterns
patterns[ranking]="$calls/(error_history|service/failures)\.rs\
|$calls/(pool|service/mod)\.rs.*::(take_worker|has_free_slot|update|candidate|assign|update_worker)\b"
patterns[overload]="$calls/pool\.rs.*(is_long_wait|TimeLimit::|::(start_by|add_call|long_wait_since|is_stale|take_call|on_overload)\b)\
|$calls/service/mod\.rs.*::(on_overload|admit|place|start_waiting|next_waiting|expire|cancel_job|fail_overdue)\b"
patterns[shares]="$calls/service/shares\.rs|$calls/capacity\.rs.*::reserve|src/messaging/budget\.rs.*::(part_of|charge_leaving)\b\
|src/messaging/types/user_failures\.rs.*::(count|counts_of|discount)\b"
patterns[accounts]="src/types/user_account\.rs.*(fits_with_reserve|UserCharge\
|::(free_and_used|fits|can_ever_fit|charge_input|charge_frames|is_over_rate)\b)"
patterns[quotas]="src/messaging/session/end_users\.rs.*::(connect|count_deliveries|charge_frames|set|grow\
|check_output|admit_subscription|admit_call|charge_reply|charge|drop)\b"
patterns[retries]="src/durable/queue/(delivery_limit\.rs|ack\.rs.*::settle_cursor\b\
|settle\.rs.*(replace|in) (fail|backoff_ms|advance|dead_letter)\b)"
patterns[cursors]="$shard/partition/(cursors|dormant|ring/cursors)\.rs|$shard/store/(gaps|moves)\.rs|$registry/(losses|shared/group_list)\.rs\
|($shard/lookup/groups|$registry/groups)\.rs.*\b(add_hold|release_hold|scope|named_partitions|cursors)\b"
patterns[removals]="($shard/reclaim|$shard/partition/ring|$registry)/abandoned(/mod)?\.rs|$shard/store/(cursors|cursor_rules|kept)\.rs\
|$shard/.*\b(collection_at|list_for_shortage|on_queue_deadline|remove_queue|drop_unattended|make_room_for_cursor|delete_abandoned_groups)\b"
patterns[eviction]="$shard/push/(eviction\.rs|capacity\.rs.*::reserve_by_evicting\b)|src/ephemeral/types/overdraft\.rs"
patterns[exclusion]="src/cluster/exclusion\.rs"
patterns[gaps]="src/messaging/topics/move_gaps\.rs"
patterns[scanner]="src/json-scan/"
patterns[reader]="src/api/cursor\.rs"

# Prints the sample of each area of a package. Values that cargo-mutants guesses for a type rarely
# compile, and `shrink` only frees memory.
sample() {
  local all area name
  all=$(cargo mutants --list --colors never --package "$1" --exclude-re 'Default::default\(\)|with Plan::|::shrink\b')
  for area in "${@:2}"; do
    grep -E "^(${patterns[$area]})" <<<"$all" | while read -r name; do
      echo "$(sha256sum <<<"$seed $name" | cut -c -16) $name"
    done | LC_ALL=C sort | sed -n "1,${per_area}s/^[^ ]* //p"
  done
}

# Tests the mutants of one package, so that each rebuilds only that and the tests that use it.
#   test_package PACKAGE AREA... -- [CARGO_ARGUMENT...] -- TEST_ARGUMENT...
test_package() {
  local package=$1 areas=() cargo_args=() names filters results
  shift
  while [ "$1" != -- ]; do
    if [[ ,$selected, == *,"$1",* ]]; then areas+=("$1"); fi
    shift
  done
  if [ ${#areas[@]} -eq 0 ]; then return; fi
  shift
  while [ "$1" != -- ]; do cargo_args+=("--cargo-arg=$1") && shift; done
  shift
  names=$(sample "$package" "${areas[@]}")
  mapfile -t filters < <(sed 's/[][\\.*+?(){}|^$]/\\&/g; s/.*/--re=^&$/' <<<"$names")
  # `--re` does not filter the mutants that delete a field, so limit those to the sample's files.
  mapfile -t -O "${#filters[@]}" filters < <(sed 's/:.*//; s/^/--file=/' <<<"$names" | sort -u)
  if $is_listing; then
    cargo mutants --list --colors never --package "$package" "${filters[@]}"
    return
  fi
  echo "Testing the mutants of ${areas[*]}, after $((SECONDS / 60)) minutes"
  results=$output/$package-${areas[0]}
  mkdir -p "$results"
  # Exit codes 2 and 3 report missed mutants and timeouts.
  cargo mutants --package "$package" "${filters[@]}" --in-place --output "$results" \
    --no-shuffle --caught --unviable --timeout-multiplier 3 --minimum-test-timeout 10 \
    --cargo-arg=--locked --cargo-arg=--lib "${cargo_args[@]}" \
    -- -- -Zunstable-options --fail-fast "$@" || [[ $? == [23] ]]
  survivors+=("$results/mutants.out/missed.txt")
}

survivors=()
export QUEEN_TEST_FULL=1 RUST_BACKTRACE=0
export QUEEN_SIM_MESSAGING_SEEDS=${QUEEN_SIM_MESSAGING_SEEDS:-20}
export QUEEN_SIM_SEEDS=${QUEEN_SIM_SEEDS:-200} QUEEN_SIM_MESH_SEEDS=${QUEEN_SIM_MESH_SEEDS:-200}
export QUEEN_SIM_EXCLUSION_SEEDS=${QUEEN_SIM_EXCLUSION_SEEDS:-30}
# A mutant can allocate without end. `--fail-fast` is unstable, and only the tests may see the variable
# that allows it, because it also changes what build scripts do.
host=$(rustc --print host-tuple | tr 'a-z-' 'A-Z_')
export "CARGO_TARGET_${host}_RUNNER=prlimit --data=$((2 << 30)) env RUSTC_BOOTSTRAP=1"

readonly simulation=(--package=queen-simulation --test=simulation)
test_package queen-types accounts -- -- user_account::
test_package queen-durable retries -- -- queue::settle:: engine::tests::{acks,expiry,leases}:: \
  --skip transaction_rolls_back --skip expiry_scan_leaves
test_package queen-messaging ranking overload shares quotas -- "${simulation[@]}" \
  -- messaging:: budget:: calls:: end_users:: user_failures:: --skip messaging::topics::
test_package queen-ephemeral cursors removals eviction -- "${simulation[@]}" \
  -- mesh:: single_shard:: shard:: registry:: overdraft::
test_package queen-cluster exclusion -- "${simulation[@]}" -- exclusion::
test_package queen-messaging gaps -- "${simulation[@]}" -- move_gaps:: messaging::topics::
test_package queen-json-scan scanner -- --package=queen-api --
test_package queen-api reader -- --

if ! $is_listing; then
  echo "Survivors, after $((SECONDS / 60)) minutes:"
  cat "${survivors[@]}"
fi
