#!/usr/bin/env bash
# Builds the tuned broker, with fat LTO and profile-guided optimization, and prints its path.
# It builds an instrumented broker, runs packaging/training on it, and builds again with the profile.
#
#   bash packaging/build.sh [--profile FILE]
#
#   --profile FILE   skip the training, and use the target/tuned/queen.profdata of an earlier run.
#                    Functions that have changed since then are built without a profile.
#
# It needs llvm-profdata from `rustup component add llvm-tools`, or its path in LLVM_PROFDATA.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../tuning/prerequisites.sh"

usage() {
  sed -n '2,/^set /s/^# \?//p' "$checkout/packaging/build.sh"
}

fail() {
  say "$*"
  exit 1
}

progress() {
  say "$((SECONDS / 60)) min $((SECONDS % 60)) s: $*"
}

# The format of raw profiles changes between major versions of LLVM.
find_llvm_profdata() {
  local major program
  major=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  local candidates=("$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata" "llvm-profdata-$major" llvm-profdata)
  [ -z "${LLVM_PROFDATA:-}" ] || candidates=("$LLVM_PROFDATA")
  for program in "${candidates[@]}"; do
    if [[ $("$program" merge --version 2>/dev/null) == *"LLVM version $major."* ]]; then
      realpath -s "$(command -v "$program")"
      return
    fi
  done
  say "the tuned build needs the llvm-profdata of LLVM $major, which rustc uses; tried: ${candidates[*]}"
  fail "run \`rustup component add llvm-tools\`, or set LLVM_PROFDATA to the path of that version"
}

# build OUTPUT FLAG [FLAG_OF_THE_EXECUTABLE...]: FLAG applies to every crate of the broker.
# With --target, it does not apply to build scripts and macros, which both builds therefore share.
build() {
  local output=$1 flags
  read -ra flags <<<"${RUSTFLAGS:-}"
  flags+=("$2")
  shift 2
  # Unlike RUSTFLAGS, this variable allows spaces in a path.
  CARGO_ENCODED_RUSTFLAGS=$(IFS=$'\x1f' && echo "${flags[*]}") \
    cargo rustc --profile dist --locked --target "$host" --bin queen -- "$@"
  install "$target_dir/$host/dist/queen" "$output"
}

train() {
  local raw=$out/raw
  progress "building the instrumented broker (step 1 of 3)"
  # Another Cargo profile would change the symbol names, by which the counts are found. The counters are
  # inserted before LTO, so thin LTO, which runs on all cores, gives the same counts.
  build "$out/queen-instrumented" "-Cprofile-generate=$raw" -Clto=thin
  progress "training (step 2 of 3)"
  rm -rf "$raw"
  QUEEN_PG_BIN=$(postgresql_bin_dir) TMPDIR=$(fast_temp_dir) python3 -B packaging/training/main.py "$out/queen-instrumented"
  # A host with AVX-512 never runs this function, and counts of zero would get it optimized for size.
  "$llvm_profdata" merge --no-function scan_with_avx2 --output "$profile" "$raw"/*.profraw
}

out=$target_dir/tuned
profile=$out/queen.profdata
needs_training=true
while [ $# -gt 0 ]; do
  case $1 in
    --profile) profile=$(realpath -e "${2:?--profile needs a path}") needs_training=false ;;
    -h | --help) usage && exit 0 ;;
    *) usage >&2 && exit 2 ;;
  esac
  shift 2
done

# Standard output has only the path, so that other scripts can read it.
{
  require_rust
  host=$(rustc --print host-tuple)
  if $needs_training; then
    llvm_profdata=$(find_llvm_profdata)
    require_programs python3 openssl
    require_postgresql || fail "the training needs PostgreSQL; install it, or set QUEEN_PG_BIN to the directory of initdb"
  fi
  cd "$checkout"
  mkdir -p "$out"
  # With --target, the relative path in CONFIG_SITE leads to this directory.
  install -D -m 644 -t "$target_dir/$host" .cargo/jemalloc.site
  if $needs_training; then train; fi
  progress "building with the profile and fat LTO (step 3 of 3)"
  build "$out/queen" "-Cprofile-use=$profile"
  progress "done"
} >&2
echo "$out/queen"
