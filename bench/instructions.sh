#!/usr/bin/env bash
# Prints the instruction count of each in-process benchmark, measured with callgrind. Counts are
# nearly deterministic, so they reveal changes that timing noise would hide.
#
#   bash bench/instructions.sh            # optimised build
#   bash bench/instructions.sh --tiny     # smoke run on the test build; counts include setup
#
# Installs valgrind with apt-get if it is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

few=2000
many=6000
build=(build --release)
tiny=
if [ "${1:-}" = --tiny ]; then
  few=10
  # Reuse the build of `cargo test --workspace`.
  build=(test --no-run --workspace)
  tiny=yes
fi

as_root() {
  if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

if ! command -v valgrind >/dev/null; then
  as_root apt-get update >&2
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends valgrind >&2
fi

# The executable's name contains a hash, so read it from cargo's output.
program=$(cargo "${build[@]}" --quiet --locked --bench in_process --message-format json |
  sed -n 's/.*"name":"in_process".*"executable":"\([^"]*\)".*/\1/p' | tail -n 1)
[ -x "$program" ] || { echo "in_process was not built" >&2; exit 1; }

# count NAME ITERATIONS: prints the total instructions of one run.
count() {
  valgrind --tool=callgrind --callgrind-out-file=/dev/null "$program" --repeat "$1" "$2" 2>&1 |
    sed -n 's/.*Collected : \([0-9]*\).*/\1/p'
}

echo "| Operation | Instructions |"
echo "|---|--:|"
"$program" --list | while IFS= read -r name; do
  instructions=$(count "$name" "$few")
  if [ -z "$tiny" ]; then
    # Subtracting the shorter run cancels the setup cost.
    instructions=$((($(count "$name" "$many") - instructions) / (many - few)))
  fi
  [ -n "$instructions" ] || { echo "callgrind reported no count for $name" >&2; exit 1; }
  echo "| $name | $instructions |"
done
echo
"$program" --frames
