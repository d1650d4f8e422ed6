# Sourced to run target/debug/queen, or QUEEN_TEST_BROKER, until the script exits.
# Sets `url`, and `work` to a temporary directory.
set -euo pipefail
export QUEEN_TEST_BROKER=${QUEEN_TEST_BROKER:-$target_dir/debug/queen}
work=$(mktemp -d -p "$(fast_temp_dir)")
# Embedded PostgreSQL runs as another user if the broker runs as root.
chmod 755 "$work"
port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
PORT=$port QUEEN_SHARDS=2 QUEEN_PIN=off QUEEN_SPIN_US=0 QUEEN_LOG=error QUEEN_DATA_DIR=$work/data \
  "$QUEEN_TEST_BROKER" &
broker=$!
trap 'kill "$broker" && wait "$broker"; rm -rf "$work"' EXIT
url=http://127.0.0.1:$port
curl -sf --retry 120 --retry-delay 1 --retry-connrefused "$url/readyz"
