#!/usr/bin/env bash
# Runs a wrk or k6 scenario and validates every response. See --help and loadtest/README.md.
set -euo pipefail
caller_dir=$PWD
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Without a database the broker starts immediately. Its shutdown takes at most 10 s.
readonly start_timeout_s=20 stop_timeout_s=15
readonly slots_max=65535
target=${CARGO_TARGET_DIR:-target}
tools=$target/load-tools

tool="" scenario="" broker="" url="" token=${QUEEN_TOKEN:-} install=no is_tiny=no
shards="" connections="" threads="" duration_s=""
log_dir="" broker_pid="" load_pid="" broker_cpus="" load_cpus="" load_cpu_count=$(nproc)
worker_pids=()

print_help() {
  cat <<'END'
Runs a wrk or k6 scenario and validates every response.

Usage: bash loadtest/run.sh TOOL SCENARIO [OPTIONS]   for example: wrk push, k6 mixed
       bash loadtest/run.sh                           list the scenarios
       bash loadtest/run.sh --install                 only install wrk and k6

Broker:
  --url URL           use this running broker instead of starting one
  --token TOKEN       its read-write token; prefer QUEEN_TOKEN, because other users can see flags
  --broker PATH       the queen executable (default: build it with the release profile, if needed)
  --tenant UUID       the tenant, as with QUEEN_TENANT

Load:
  --connections N     default: 16 per shard and at least 64; for k6, 4 per shard and at least 16.
                      For wrk, it is rounded down to a multiple of the threads
  --threads N         default: one for each CPU of the load tool
  --duration SECONDS  default: 10
  --queues N          default: 32 per shard; k6 uses that many partitions instead.
                      For request_route, the services (default: 2 per shard and at least 4).
                      For presence, the rooms (default: 256)
  --tiny              smoke run: changes the defaults to 4 connections and 1 second

Without --url, a temporary broker runs without a database and inherits the environment
(QUEEN_SHARDS, QUEEN_IO, ...). `queen cpus` gives it and the load tool separate physical cores,
unless QUEEN_PIN is set. With --url, the load tool uses all available CPUs.
With --url, --broker only runs the `queen reply` workers of request_route; other scenarios ignore it.
For k6 to accept a self-signed certificate, set K6_INSECURE_SKIP_TLS_VERIFY=true.

Exit status: 0 success, 1 failure, 2 invalid arguments, 128 + n terminated by signal n.
END
}

fail() {
  printf 'run.sh: %s\n' "$1" >&2
  exit "${2:-1}"
}

usage() {
  fail "$1; see --help" 2
}

script_path() {
  case $tool in
    wrk) printf 'loadtest/wrk/%s.lua' "$scenario" ;;
    k6) printf 'loadtest/k6/%s.js' "$scenario" ;;
  esac
}

needs_workers() {
  [ "$scenario" = request_route ]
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

# require_count OPTION [VALUE]
require_count() {
  [[ ${2:-} =~ ^[1-9][0-9]{0,8}$ ]] || usage "$1 needs a positive integer"
}

read_arguments() {
  local argument_count=$#
  while [ $# -gt 0 ]; do
    case $1 in
      -h | --help)
        print_help
        exit 0
        ;;
      --tiny) is_tiny=yes ;;
      --install) install=yes ;;
      --broker)
        [ $# -ge 2 ] || usage "--broker needs a path"
        if [[ $2 == /* ]]; then broker=$2; else broker=$caller_dir/$2; fi
        shift
        ;;
      --url)
        [[ ${2:-} =~ ^https?://[^/] ]] || usage "--url needs a URL such as http://10.0.0.1:6632"
        url=${2%/}
        shift
        ;;
      --token)
        [ -n "${2:-}" ] || usage "--token needs a value"
        token=$2
        shift
        ;;
      --tenant)
        [ -n "${2:-}" ] || usage "--tenant needs a UUID"
        export QUEEN_TENANT=$2
        shift
        ;;
      --connections)
        require_count "$@"
        connections=$2
        shift
        ;;
      --threads)
        require_count "$@"
        threads=$2
        shift
        ;;
      --duration)
        duration_s=${2:-}
        duration_s=${duration_s%s}
        require_count "$1" "$duration_s"
        shift
        ;;
      --queues)
        require_count "$@"
        export LOAD_QUEUES=$2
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
    [ "$argument_count" -eq 1 ] || usage "--install cannot be combined with other arguments"
    return
  fi
  [[ $tool == wrk || $tool == k6 ]] || usage "unknown tool '$tool' (expected wrk or k6)"
  [[ $scenario =~ ^[a-z0-9_]+$ && -f $(script_path) ]] || usage "unknown $tool scenario '$scenario'"
  [ -z "$broker" ] || [[ -f $broker && -x $broker ]] || usage "$broker is not an executable file"
  if [ "$is_tiny" = yes ]; then
    connections=${connections:-4}
    duration_s=${duration_s:-1}
  fi
  duration_s=${duration_s:-10}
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

# cpu_setting NAME PLAN: prints one value from the output of `queen cpus`.
cpu_setting() {
  sed -n "s/^$1=//p" <<<"$2"
}

assign_cpus() {
  local plan
  if [ -n "${QUEEN_PIN:-}" ] || ! plan=$("$broker" cpus ${QUEEN_SHARDS:+--shards "$QUEEN_SHARDS"}); then
    echo "warning: the broker and the load tool may share CPUs; results are unreliable" >&2
    return
  fi
  broker_cpus=$(cpu_setting broker "$plan")
  load_cpus=$(cpu_setting load "$plan")
  load_cpu_count=$(cpu_setting load_threads "$plan")
  QUEEN_SHARDS=$(cpu_setting shard_count "$plan")
  QUEEN_PIN=$(cpu_setting pin "$plan")
  export QUEEN_SHARDS QUEEN_PIN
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

# Like wrk, this ignores proxies and accepts any certificate. It sends no token.
fetch() {
  curl -q --silent --show-error --fail --globoff --insecure --noproxy '*' --max-time 10 "$url$1"
}

start_broker() {
  local address="" deadline=$((SECONDS + start_timeout_s))
  # The loop below can read the log before the background job has created it.
  touch "$log_dir/broker.log"
  (
    # The kernel picks a free port, which is read from the log below.
    export PORT=0 QUEEN_BIND_ADDR=127.0.0.1 QUEEN_DURABLE=off QUEEN_LOG=info
    # A JWT_SECRET that is meant for another program would turn authentication on.
    export JWT_ENABLED=${JWT_ENABLED:-off}
    on_cpus "$broker_cpus" "$broker"
  ) </dev/null >"$log_dir/broker.log" 2>&1 &
  broker_pid=$!
  until [ -n "$address" ] && fetch /health >/dev/null 2>&1; do
    is_running "$broker_pid" || fail "the broker exited during startup"
    [ "$SECONDS" -lt "$deadline" ] || fail "the broker was not healthy within $start_timeout_s s"
    address=$(sed -n 's/.* queen is listening .*address=\([0-9.:]*\).*/\1/p' "$log_dir/broker.log")
    url=http://$address
    sleep 0.05
  done
  echo "broker: process $broker_pid on $address${broker_cpus:+, CPU $broker_cpus}${load_cpus:+; load: CPU $load_cpus}"
}

# terminate SIGNAL PID: signals a child, sends SIGKILL after a timeout, and returns its exit status.
# kill can fail harmlessly if the child has just exited.
terminate() {
  local pid=$2 deadline=$((SECONDS + stop_timeout_s))
  if is_running "$pid"; then kill "-$1" "$pid" 2>/dev/null; fi
  while is_running "$pid"; do
    if [ "$SECONDS" -ge "$deadline" ]; then kill -KILL "$pid" 2>/dev/null; fi
    # wrk misses a SIGINT until it has started all its threads.
    if [[ $tool == wrk && $1 == INT ]] && ! kill -INT "$pid" 2>/dev/null; then break; fi
    sleep 0.05
  done
  wait "$pid"
}

stop_broker() {
  local pid=$broker_pid status=0
  broker_pid=""
  terminate TERM "$pid" || status=$?
  [ "$status" -eq 0 ] || fail "the broker exited with status $status"
  if grep -q ' WARN ' "$log_dir/broker.log"; then grep ' WARN ' "$log_dir/broker.log" >&2; fi
}

# It takes many connections per shard to keep them all busy.
choose_load() {
  local per_shard=16
  shards=$(fetch /metrics/prometheus | grep -c '^queen_core_requests_total{') ||
    fail "no queen broker at $url"
  if [ "$tool" = k6 ]; then per_shard=4; fi
  connections=${connections:-$((per_shard * (shards > 4 ? shards : 4)))}
  if [ "$tool" = wrk ] && [ "${threads:-0}" -gt "$connections" ]; then
    usage "--threads ($threads) cannot exceed --connections ($connections)"
  fi
  if [ -z "$threads" ]; then
    threads=$((load_cpu_count < connections ? load_cpu_count : connections))
  fi
  # wrk gives each thread the same number of connections, and does not open the remainder.
  if [ "$tool" = wrk ]; then connections=$((connections - connections % threads)); fi
  echo "load: $url, shards: $shards, connections: $connections, threads: $threads, duration: $duration_s s"
}

# client ARGUMENT...: execs a command of the broker's executable, on the CPUs of the load.
client() {
  export QUEEN_URL=$url QUEEN_TOKEN=$token
  [ -n "$token" ] || unset QUEEN_TOKEN
  on_cpus "$load_cpus" "$broker" "$@"
}

# wait_for_workers COUNT SERVICE...
wait_for_workers() {
  local count=$1 service members
  for service in "${@:2}"; do
    local deadline=$((SECONDS + start_timeout_s))
    until members=$(client members "$service" --json) && [ "$(grep -c worker <<<"$members")" -eq "$count" ]; do
      [ "$SECONDS" -lt "$deadline" ] || fail "the workers of $service did not start within $start_timeout_s s"
      sleep 0.05
    done
  done
}

# Each service has a worker, or several if there are fewer services than threads. Their slots add
# up to the connections, so that no call waits for one.
start_workers() {
  local count=${LOAD_QUEUES:-$((shards > 2 ? 2 * shards : 4))} prefix=$tool-$RANDOM$RANDOM index
  local each=$(((threads + count - 1) / count)) services=()
  local slots=$(((connections + each - 1) / each))
  slots=$((slots < slots_max ? slots : slots_max))
  # Reports a wrong token or tenant once, instead of from every worker.
  client members "$prefix-0" >/dev/null &
  wait $! || fail "the workers cannot use $url"
  for ((index = 0; index < count; index++)); do services+=("$prefix-$index"); done
  for ((index = 0; index < count * each; index++)); do
    client reply "${services[index % count]}" --slots "$slots" </dev/null >/dev/null &
    worker_pids+=($!)
  done
  # In the background, because bash can lose a SIGINT that arrives as a foreground command exits.
  wait_for_workers "$each" "${services[@]}" &
  load_pid=$!
  wait "$load_pid"
  load_pid=""
  export LOAD_SERVICES=${services[*]}
  echo "services: $count, workers of each: $each, slots per worker: $slots"
}

# The broker removes each service 5 s after its last worker.
stop_workers() {
  local pid
  # `queen reply` would wait for a broker that has stopped. The shell must not report each kill.
  for pid in "${worker_pids[@]}"; do
    if kill -KILL "$pid"; then wait "$pid" || continue; fi
  done 2>/dev/null
  worker_pids=()
}

# On SIGINT both tools stop, and the script deletes its queues. In k6 a second SIGINT would prevent that,
# so the tool runs in its own session, where Ctrl-C reaches it only through clean_up.
exec_tool() {
  export QUEEN_TOKEN=$token
  on_cpus "$load_cpus" setsid env --default-signal=INT "$@"
}

run_wrk() {
  exec_tool wrk --threads "$threads" --connections "$connections" --duration "${duration_s}s" \
    --timeout 30s --latency --script "$(script_path)" "$url"
}

run_k6() {
  export K6_NO_USAGE_REPORT=true GOMAXPROCS=$threads
  export QUEEN_URL=$url LOAD_CONNECTIONS=$connections LOAD_DURATION_S=$duration_s
  exec_tool "$(k6_program)" run --quiet --no-color --address "" "$(script_path)"
}

# Runs the tool in the background, because bash defers traps while a foreground command runs.
run_load() {
  local status=0
  # Like wrk, k6 and the workers must bypass proxies. Builds and installations have finished by now.
  export no_proxy='*' NO_PROXY='*'
  choose_load
  ulimit -n "$(ulimit -Hn)"
  if needs_workers; then start_workers; fi
  ("run_$tool") </dev/null 2>&1 &
  load_pid=$!
  wait "$load_pid" || status=$?
  load_pid=""
  [ "$status" -eq 0 ] || fail "$tool exited with status $status"
  stop_workers
}

clean_up() {
  local status=$?
  trap - EXIT
  # Ignore further signals so that cleanup completes. Every step has a timeout.
  trap '' INT TERM HUP
  # Keep the original exit status regardless of how the children exit.
  if [ -n "$load_pid" ]; then terminate INT "$load_pid" || load_pid=""; fi
  stop_workers
  if [ -n "$broker_pid" ]; then terminate TERM "$broker_pid" || broker_pid=""; fi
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
command -v curl >/dev/null || fail "curl is missing: install it with your package manager"
install_tools "$tool"
if [ -n "$url" ]; then
  if needs_workers; then build_broker; fi
  run_load
else
  build_broker
  assign_cpus
  start_broker
  run_load
  stop_broker
fi
echo "ok: $tool $scenario"
