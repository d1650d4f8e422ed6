#!/usr/bin/env bash
# Tests the queues and jobs of the Python and JavaScript libraries, with target/debug/queen.
# tests/all.sh installs the packages that this needs.
#
#   run.sh                          everything, in parallel because the cases mostly wait
#   run.sh cases [PYTEST_OPTION...] such as `-k 'javascript and lease'`
#   run.sh transfers [--seconds N]  transfers between accounts while processes are killed
#
# QUEEN_TEST_OUTAGE_SECONDS lengthens the outages in the cases.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
source tuning/prerequisites.sh
require_programs openssl pkill:procps

QUEEN_PG_BIN=$(postgresql_bin_dir) TMPDIR=$(fast_temp_dir)
export QUEEN_PG_BIN TMPDIR QUEEN_TEST_BROKER=${QUEEN_TEST_BROKER:-$target_dir/debug/queen}
export no_proxy=127.0.0.1 NO_PROXY=127.0.0.1
python=${QUEEN_TEST_PYTHON:-tests/clients/.venv/bin/python}

cases() {
  "$python" -m pytest --quiet -p no:cacheprovider --tb=short tests/clients/queues "$@"
}

transfers() {
  "$python" tests/clients/queues/transfers.py "$@"
}

# Prints the output of a command in one piece, or only its last line if it succeeds.
buffered() {
  local output status=0
  output=$("$@" 2>&1) || status=$?
  [ "$status" -ne 0 ] || output=${output##*$'\n'}
  echo "$*: $output"
  return "$status"
}

everything() {
  local selection pid pids=() status=0
  # SyncClient uses the code of Client to repeat requests.
  for selection in asyncio javascript 'threads and not (refused or outage or response)'; do
    buffered cases -k "$selection" --maxfail 3 &
    pids+=($!)
  done
  buffered cases -k 'not (asyncio or threads or javascript)' || status=1
  buffered transfers || status=1
  for pid in "${pids[@]}"; do wait "$pid" || status=1; done
  return "$status"
}

"${@:-everything}"
