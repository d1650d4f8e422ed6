#!/usr/bin/env bash
# Profiles one broker thread while a command runs, and prints its CPU time by category.
#
#   cargo build --release --workspace --bins
#   bash bench/profile.sh target/release/queen-loadtest peers --rows request-reply1 --rounds 2
#   THREAD=null-responder bash bench/profile.sh target/release/queen-loadtest compare --connections 16
#
# The command's output goes to stderr. All CPUs are sampled, so the command may restart the broker;
# only threads named THREAD (default: shard-0) are counted.
#
# Installs perf (Debian: linux-perf) if it is missing. Requires root or kernel.perf_event_paranoid =
# -1, so the test suite does not run it.
set -euo pipefail
[ $# -gt 0 ] || { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0" >&2; exit 2; }

as_root() {
  if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

if ! command -v perf >/dev/null; then
  as_root apt-get update >&2
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends linux-perf >&2
fi

samples=$(mktemp)
trap 'rm -f "$samples"' EXIT
# Tolerate status 1, which means a missed goal. A perf failure is reported below as missing samples.
# Sample cpu-clock because virtual machines may lack a cycle counter.
status=0
perf record --quiet --all-cpus --event cpu-clock --freq 1500 --call-graph fp --output "$samples" -- "$@" >&2 ||
  status=$?
[ "$status" -le 1 ] || exit "$status"

perf script --input "$samples" --fields comm,ip,sym,dso | awk -v thread="${THREAD:-shard-0}" '
  # Each sample is a thread name, one line per frame (innermost first) and a blank line. Frames of
  # an unknown object count as kernel frames, whose addresses may be hidden.
  function is_kernel(frame) { return frame ~ /\(\[(kernel|guest)|\(\[unknown\]\)/ }
  function class(frame, chain) {
    if (is_kernel(frame)) {
      if (chain ~ /tcp_sendmsg/) return "kernel: send, including loopback delivery"
      if (chain ~ /tcp_recvmsg/) return "kernel: receive"
      if (chain ~ /schedule/) return "kernel: sleep and wake"
      if (chain ~ /io_/) return "kernel: other io_uring"
      return "kernel: other"
    }
    if (frame ~ /clock_gettime|Timespec|Instant/) return "clock"
    if (frame ~ /_rjem|arena_|tcache_|do_rallocx/) return "allocator"
    if (frame ~ /__mem/) return "copies and comparisons"
    if (frame ~ /queen_(.*::)?api::.*(encode|write_)|write_json|itoa/) return "JSON encoding"
    if (frame ~ /serde|queen_(.*::)?api::.*(decode|json)/) return "JSON decoding"
    if (frame ~ /queen_http/) return "HTTP"
    if (frame ~ /queen_ephemeral::(shard|types)|hashbrown|queen_types/) return "shard: queues, rings, long polls"
    if (frame ~ /queen_(server|net|api|ephemeral::api)/) return "connections, routing, event loop"
    if (frame ~ /monoio|io_uring| syscall |queen_runtime/) return "runtime: monoio"
    return "other"
  }
  function record() {
    if (name == thread && top != "") { count[class(top, chain)]++; total++ }
    name = top = chain = ""
  }
  /^$/ { record(); next }
  /^[^ \t]/ { name = $1; next }
  # Only the kernel has frame pointers, so user code is classified by its innermost frame.
  { if (top == "") top = $0; if (is_kernel($0)) chain = chain $0 }
  END {
    record()
    if (total == 0) { print "no samples for thread " thread > "/dev/stderr"; exit 1 }
    print "| Category | % of " total " samples |"
    print "|---|--:|"
    sort = "sort -t \"|\" -k 3 -n -r"
    for (category in count) printf "| %s | %.1f |\n", category, 100 * count[category] / total | sort
  }'
