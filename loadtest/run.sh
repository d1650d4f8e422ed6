#!/usr/bin/env bash
# Runs a wrk or k6 scenario against a temporary broker without a database, and validates every
# response. Lists the scenarios when run without arguments.
#
#   bash loadtest/run.sh [TOOL SCENARIO [--tiny] [--broker PATH | --port PORT]]
#   bash loadtest/run.sh --install
#
#   TOOL SCENARIO   wrk push is loadtest/wrk/push.lua, k6 mixed is loadtest/k6/mixed.js
#   --tiny          one-second smoke run
#   --broker PATH   broker executable (default: build it with the release profile)
#   --port PORT     use the broker or load balancer on this loopback port instead
#   --install       only install missing tools: wrk from Debian, k6 from conda-forge
#
# The broker runs on the first half of the available CPUs and the load tool on the rest. The broker
# inherits the environment (QUEEN_SPIN_US, QUEEN_SHARDS, QUEEN_PIN, QUEEN_IO, ...).
# For request_route, responders run beside the load tool. They are the broker executable too.
# Exit status: 0 success, 1 failure, 2 invalid arguments, 128 + n terminated by signal n.
set -euo pipefail
caller_dir=$PWD
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Without a database the broker starts immediately. Its shutdown takes at most 10 s.
readonly start_timeout_s=20 stop_timeout_s=15
target=${CARGO_TARGET_DIR:-target}
tools=$target/load-tools

tool="" scenario="" size=full broker="" install=no
log_dir="" broker_pid="" load_pid="" broker_cpus="" load_cpus="" load_threads=1 address=""
responder_pids=()

fail() {
  printf 'run.sh: %s\n' "$1" >&2
  exit "${2:-1}"
}

usage() {
  fail "$1; see the top of loadtest/run.sh for usage" 2
}

script_path() {
  case $tool in
    wrk) printf 'loadtest/wrk/%s.lua' "$scenario" ;;
    k6) printf 'loadtest/k6/%s.js' "$scenario" ;;
  esac
}

# The first line of each script is its description.
list() {
  local script name line
  for script in loadtest/wrk/*.lua loadtest/k6/*.js; do
    name=${script##*/}
    IFS= read -r line <"$script"
    line=${line#-- }
    printf 'bash loadtest/run.sh %-3s %-22s # %s\n' \
      "$([[ $script == *.lua ]] && printf wrk || printf k6)" "${name%.*}" "${line#// }"
  done
}

read_arguments() {
  while [ $# -gt 0 ]; do
    case $1 in
      --tiny) size=tiny ;;
      --install) install=yes ;;
      --broker)
        [ $# -ge 2 ] || usage "--broker needs a path"
        if [[ $2 == /* ]]; then broker=$2; else broker=$caller_dir/$2; fi
        shift
        ;;
      --port)
        [[ ${2:-} =~ ^[0-9]+$ ]] || usage "--port needs a number"
        address=127.0.0.1:$2
        shift
        ;;
      -*) usage "unknown argument $1" ;;
      *)
        if [ -z "$tool" ]; then
          tool=$1
        elif [ -z "$scenario" ]; then
          scenario=$1
        else
          usage "unexpected argument $1"
        fi
        ;;
    esac
    shift
  done
  if [ "$install" = yes ]; then
    [ "$tool$broker$address$size" = full ] || usage "--install cannot be combined with other arguments"
    return
  fi
  [[ $tool == wrk || $tool == k6 ]] || usage "unknown tool '$tool' (expected wrk or k6)"
  [[ $scenario =~ ^[a-z0-9_]+$ && -f $(script_path) ]] || usage "unknown $tool scenario '$scenario'"
  [ -z "$broker" ] || [ -x "$broker" ] || usage "$broker is not executable"
}

# --- programs ------------------------------------------------------------------------------------

install_wrk() {
  if command -v wrk >/dev/null; then return; fi
  [ "$(id -u)" -eq 0 ] || fail "wrk is missing: install it as root with apt-get install wrk"
  command -v apt-get >/dev/null || fail "wrk is missing: install it with your package manager"
  apt-get update >&2
  DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends wrk >&2
}

# Prefers k6 on PATH to the copy installed from conda-forge.
k6_program() {
  command -v k6 || printf '%s\n' "$tools/conda-k6/bin/k6"
}

install_k6() {
  if [ -x "$(k6_program)" ]; then return; fi
  local conda
  conda=$(command -v micromamba || command -v conda) ||
    fail "k6 not found: put it on PATH (https://grafana.com/docs/k6/latest/set-up/install-k6/), or install micromamba or conda and retry"
  rm -rf "$tools/conda-k6" "$tools/conda-k6.new"
  "$conda" create --yes --quiet --prefix "$(realpath "$tools")/conda-k6.new" \
    --override-channels --channel conda-forge k6 >&2
  # Rename last, so that an interrupted installation is never used.
  mv "$tools/conda-k6.new" "$tools/conda-k6"
}

# The lock serialises concurrent installations.
install_tools() {
  mkdir -p "$tools"
  local name lock
  exec {lock}>"$tools/lock"
  flock "$lock"
  for name in "$@"; do "install_$name"; done
  exec {lock}>&-
}

build_broker() {
  if [ -n "$broker" ]; then return; fi
  command -v cargo >/dev/null || fail "cargo is missing: install a Rust toolchain, with rustup"
  cargo build --release --locked --package queen-broker --bin queen
  broker=$target/release/queen
}

# --- CPUs ----------------------------------------------------------------------------------------

assign_cpus() {
  local list part first last usable=() half
  list=$(sed -n 's/^Cpus_allowed_list:[[:space:]]*//p' /proc/self/status)
  for part in ${list//,/ }; do
    first=${part%-*} last=${part#*-}
    for (( ; first <= last; first++)); do usable+=("$first"); done
  done
  half=$((${#usable[@]} / 2))
  if [ "$half" -eq 0 ]; then
    echo "warning: the broker and the load tool share one CPU; results are unreliable" >&2
    return
  fi
  broker_cpus=$(
    IFS=,
    echo "${usable[*]:0:half}"
  )
  load_cpus=$(
    IFS=,
    echo "${usable[*]:half}"
  )
  load_threads=$((${#usable[@]} - half))
  # Pin the shards so that they busy-poll as on a dedicated machine.
  if [ -z "${QUEEN_PIN:-}${QUEEN_SHARDS:-}" ]; then
    export QUEEN_PIN=$broker_cpus QUEEN_SHARDS=$half
  fi
}

# on_cpus LIST COMMAND...: execs the command on the listed CPUs, or unpinned if LIST is empty.
on_cpus() {
  local cpus=$1
  shift
  if [ -z "$cpus" ]; then exec "$@"; fi
  exec taskset -c "$cpus" "$@"
}

# --- the broker and the load ---------------------------------------------------------------------

is_running() {
  [[ " $(jobs -rp | tr '\n' ' ') " == *" $1 "* ]]
}

is_healthy() {
  local line=""
  {
    exec 3<>"/dev/tcp/${address%:*}/${address##*:}" &&
      printf 'GET /health HTTP/1.1\r\nHost: broker\r\nConnection: close\r\n\r\n' >&3 &&
      IFS= read -r -t 5 line <&3
  } 2>/dev/null || return 1
  exec 3>&-
  [[ $line == "HTTP/1.1 200"* ]]
}

start_broker() {
  local deadline=$((SECONDS + start_timeout_s))
  # The loop below can read the log before the background job has created it.
  touch "$log_dir/broker.log"
  (
    # The kernel picks a free port, which is read from the log below.
    export PORT=0 QUEEN_BIND_ADDR=127.0.0.1 QUEEN_DURABLE=off QUEEN_LOG=info
    on_cpus "$broker_cpus" "$broker"
  ) </dev/null >"$log_dir/broker.log" 2>&1 &
  broker_pid=$!
  until [ -n "$address" ] && is_healthy; do
    is_running "$broker_pid" || fail "the broker exited during startup"
    [ "$SECONDS" -lt "$deadline" ] || fail "the broker was not healthy within $start_timeout_s s"
    address=$(sed -n 's/.* queen is listening .*address=\([0-9.:]*\).*/\1/p' "$log_dir/broker.log")
    sleep 0.05
  done
  echo "broker: process $broker_pid on $address${broker_cpus:+, CPU $broker_cpus}${load_cpus:+; load: CPU $load_cpus}"
}

# Sends SIGTERM to a child, then SIGKILL after a timeout, and returns its exit status. kill can fail
# harmlessly if the child has just exited.
terminate() {
  local pid=$1 deadline=$((SECONDS + stop_timeout_s))
  if is_running "$pid"; then kill -TERM "$pid" 2>/dev/null; fi
  while is_running "$pid"; do
    if [ "$SECONDS" -ge "$deadline" ]; then kill -KILL "$pid" 2>/dev/null; fi
    sleep 0.05
  done
  wait "$pid"
}

stop_broker() {
  local pid=$broker_pid status=0
  broker_pid=""
  terminate "$pid" || status=$?
  [ "$status" -eq 0 ] || fail "the broker exited with status $status"
  if grep -q ' WARN ' "$log_dir/broker.log"; then grep ' WARN ' "$log_dir/broker.log" >&2; fi
}

# Each responder echoes one request at a time.
start_responders() {
  local count=8
  if [ "$size" = tiny ]; then count=2; fi
  build_broker
  while [ "${#responder_pids[@]}" -lt "$count" ]; do
    on_cpus "$load_cpus" "$broker" reply echo --url "http://$address" </dev/null >/dev/null &
    responder_pids+=("$!")
  done
}

# The exit status of a responder only reports the signal.
stop_responders() {
  local pid
  for pid in "${responder_pids[@]}"; do terminate "$pid" || continue; done
  responder_pids=()
}

run_wrk() {
  local connections=64 duration=10s
  if [ "$load_threads" -gt 8 ]; then load_threads=8; fi
  if [ "$size" = tiny ]; then connections=4 duration=1s; fi
  if [ "$load_threads" -gt "$connections" ]; then load_threads=$connections; fi
  export LUA_PATH="loadtest/wrk/shared/?.lua"
  on_cpus "$load_cpus" wrk --threads "$load_threads" --connections "$connections" \
    --duration "$duration" --timeout 30s --latency --script "$(script_path)" "http://$address"
}

run_k6() {
  export K6_NO_USAGE_REPORT=true
  on_cpus "$load_cpus" "$(k6_program)" run --quiet --no-color --address "" \
    --summary-trend-stats "med,p(95),p(99),max" \
    --env "BROKER=http://$address" --env "SIZE=$size" "$(script_path)"
}

# Runs the tool in the background, because bash defers traps while a foreground command runs.
run_load() {
  local status=0
  if [ "$scenario" = request_route ]; then start_responders; fi
  ("run_$tool") </dev/null >"$log_dir/load.log" 2>&1 &
  load_pid=$!
  wait "$load_pid" || status=$?
  load_pid=""
  stop_responders
  cat "$log_dir/load.log"
  [ "$status" -eq 0 ] || fail "$tool exited with status $status"
  # A wrk script cannot set the exit status, so check its output.
  if [ "$tool" = wrk ] && ! grep -qx 'result: ok' "$log_dir/load.log"; then
    fail "response validation failed"
  fi
}

clean_up() {
  local status=$?
  trap - EXIT
  # Ignore further signals so that cleanup completes. Every step has a timeout.
  trap '' INT TERM HUP
  # Keep the original exit status regardless of how the children exit.
  if [ -n "$load_pid" ]; then terminate "$load_pid" || load_pid=""; fi
  stop_responders
  if [ -n "$broker_pid" ]; then terminate "$broker_pid" || broker_pid=""; fi
  if [ "$status" -ne 0 ] && [ -f "$log_dir/broker.log" ]; then
    echo "--- the broker's log" >&2
    cat "$log_dir/broker.log" >&2
  fi
  if [ -n "$log_dir" ]; then rm -rf "$log_dir"; fi
  if [ "$status" -ne 0 ]; then echo "FAILED: $tool $scenario" >&2; fi
  exit "$status"
}

if [ $# -eq 0 ]; then
  list
  exit 0
fi
read_arguments "$@"
if [ "$install" = yes ]; then
  install_tools wrk k6
  exit 0
fi
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
trap 'exit 129' HUP
log_dir=$(mktemp -d)
install_tools "$tool"
if [ -n "$address" ]; then
  run_load
else
  build_broker
  assign_cpus
  start_broker
  run_load
  stop_broker
fi
echo "ok: $tool $scenario"
