#!/usr/bin/env bash
# Runs the fuzz targets concurrently under libFuzzer, on stable Rust, and prints their statistics.
#
#   bash tests/fuzz/run.sh [SECONDS [TARGET...]]    default: 600 http api json offsets session peer formats
#
# Corpora, logs and failing inputs are kept in target/fuzz. To replay an input:
#
#   FUZZ_TARGET=api target/debug/examples/fuzzer target/fuzz/api-crash-...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
source tuning/prerequisites.sh
require_rust
require_programs c++:g++

seconds=${1:-600}
targets=("${@:2}")
[ ${#targets[@]} -gt 0 ] || targets=(http api json offsets session peer formats)
work=$target_dir/fuzz
mkdir -p "$work"

# Only the workspace's crates are instrumented, so the dependencies of the test build are reused.
cat >"$work/rustc" <<'END'
#!/bin/sh
exec "$@" -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
  -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
  -Cllvm-args=-sanitizer-coverage-trace-compares
END
chmod +x "$work/rustc"
RUSTC_WORKSPACE_WRAPPER=$work/rustc cargo build --workspace --locked --example fuzzer --features queen-fuzz/libfuzzer

# Without a sanitizer, libFuzzer does not see string comparisons. Give it the names in the source.
grep -rhoE --include='*.rs' '"[A-Za-z][A-Za-z_-]{1,30}"' src | sort -u >"$work/dictionary"

declare -A pids
for target in "${targets[@]}"; do
  mkdir -p "$work/$target"
  FUZZ_TARGET=$target FUZZ_CORPUS=$work/$target "$target_dir/debug/examples/fuzzer" \
    -max_total_time="$seconds" -timeout=60 -dict="$work/dictionary" -print_final_stats=1 \
    -artifact_prefix="$work/$target-" "$work/$target" 2>"$work/$target.log" &
  pids[$target]=$!
done

status=0
for target in "${targets[@]}"; do
  if wait "${pids[$target]}"; then
    awk -v target="$target" '$2 == "DONE" { print target ": " substr($1, 2) " executions, " $4 " edges" }' "$work/$target.log"
  else
    status=1
    say "$target failed"
    tail -n 30 "$work/$target.log"
  fi
done
exit "$status"
