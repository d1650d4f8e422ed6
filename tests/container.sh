#!/usr/bin/env bash
# Builds packaging/Dockerfile around an existing broker executable, and runs the image.
#
# Usage: sudo tests/container.sh [EXECUTABLE]    (default: target/release/queen)
#
# Needs root on Debian, but no container engine or registry. It takes minutes, so CI does not run it.
# The base image is cached in target/container; DEBIAN_MIRROR overrides the host's mirror.
set -euo pipefail
source "$(dirname "${BASH_SOURCE[0]}")/../tuning/prerequisites.sh"
executable=$(realpath -m "${1:-$target_dir/release/queen}")
cd "$checkout"

if [ ! -x "$executable" ] || [ "$(id -u)" -ne 0 ]; then
  say "usage: sudo tests/container.sh [EXECUTABLE]    (default: target/release/queen)"
  exit 2
fi
require_programs buildah debootstrap curl jq pgrep:procps

cache=$target_dir/container
mkdir -p "$cache"
dir=$(mktemp -d "$cache/run.XXXXXX")
buildah=(buildah --root "$dir/storage" --runroot "$dir/run" --storage-driver vfs)
export BUILDAH_ISOLATION=chroot
runner=
user=()

clean_up() {
  local pid_file=$dir/volume/cluster/postmaster.pid
  set +e
  if [ -n "$runner" ] && [ -d "/proc/$runner" ]; then kill -TERM "$(entrypoint_pid)" && wait "$runner"; fi
  # Without a PID namespace, PostgreSQL outlives a broker that has crashed.
  if [ -e "$pid_file" ]; then kill -QUIT "$(head -n 1 "$pid_file")"; fi
  rm -rf --one-file-system "$dir"
}

fail() {
  say "$*"
  if [ -e "$dir/log" ]; then cat "$dir/log" >&2; fi
  exit 1
}

# Creates a local substitute for the Dockerfile's base image, under the same name.
create_base_image() {
  local mirror container
  if [ ! -d "$cache/base" ]; then
    # shellcheck disable=SC2016 # The placeholder is apt's.
    mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
    [ -n "$mirror" ] || fail "apt lists no Debian mirror; run apt-get update, or set DEBIAN_MIRROR"
    debootstrap --variant=minbase bookworm "$dir/base" "$mirror"
    rm "$dir"/base/var/cache/apt/archives/*.deb
    mv "$dir/base" "$cache/base"
  fi
  container=$("${buildah[@]}" from scratch)
  "${buildah[@]}" add --quiet "$container" "$cache/base" /
  "${buildah[@]}" commit --quiet --rm "$container" docker.io/library/debian:bookworm-slim
}

# start SYSCALL...: runs the entry point in a new container, in which these system calls fail with EPERM.
start() {
  local container entrypoint
  # Without errnoRet, Buildah makes the calls return 0. The list of names must not be empty.
  jq -n '{defaultAction: "SCMP_ACT_ALLOW",
    syscalls: [{action: "SCMP_ACT_ERRNO", errnoRet: 1, names: $ARGS.positional}]}' \
    --args reboot "$@" >"$dir/seccomp.json"
  container=$("${buildah[@]}" from --pull-never --security-opt "seccomp=$dir/seccomp.json" queen)
  if [ ! -d "$dir/volume" ]; then
    # An engine also gives a new volume the owner and mode of the image's directory.
    cp -a "$("${buildah[@]}" mount "$container")/var/lib/queen" "$dir/volume"
  fi
  mapfile -t entrypoint < <(jq -r '.Entrypoint[]' "$dir/config.json")
  : >"$dir/log"
  # The container shares the host's network, so it listens only on loopback.
  "${buildah[@]}" run "${user[@]}" --volume "$dir/volume:/var/lib/queen" --env PORT=0 --env QUEEN_BIND_ADDR=127.0.0.1 \
    "$container" -- "${entrypoint[@]}" </dev/null >>"$dir/log" 2>&1 &
  runner=$!
  for _ in {1..600}; do
    [ -d "/proc/$runner" ] || fail "the container exited"
    url=$(sed -n 's/.*dashboard=//p' "$dir/log")
    if [ -n "$url" ] && curl --noproxy '*' -fs --max-time 1 -o /dev/null "${url}readyz"; then return; fi
    sleep 0.1
  done
  fail "the broker is not ready"
}

# Prints the process id of the entry point, which is below several processes of buildah.
entrypoint_pid() {
  local pid=$runner
  until [ "$(<"/proc/$pid/comm")" = tini ]; do pid=$(pgrep --newest --parent "$pid") || return 1; done
  echo "$pid"
}

stop() {
  kill -TERM "$(entrypoint_pid)"
  wait "$runner" || fail "the container exited with status $?"
  runner=
}

# expect CONDITION PATH [BODY]: sends a request, and evaluates a jq condition on the response.
expect() {
  local response
  response=$(curl --noproxy '*' -sS --max-time 60 "$url$2" ${3:+--data "$3"})
  [ "$(jq "$1" <<<"$response")" = true ] || fail "$2: expected $1, received $response"
}

expect_log() {
  grep -q "$1" "$dir/log" || fail "the log lacks: $1"
}

check_ephemeral_queue() {
  expect '.pushed == 1' api/v1/ephemeral/push '{"queue":"events","messages":[{"payload":"e"}]}'
  expect '[.messages[].payload] == ["e"]' 'api/v1/ephemeral/pop?queue=events&batch=9&autoAck=true'
}

push_durable() {
  expect '.[0].status == "queued"' api/v1/push '{"items":[{"queue":"orders","payload":"'"$1"'"}]}'
}

# pop_durable PAYLOAD: expects this message and no other.
pop_durable() {
  expect '[.messages[].data] == ["'"$1"'"]' 'api/v1/pop/queue/orders?batch=9&autoAck=true&wait=true'
}

trap clean_up EXIT
say "building the image"
create_base_image
install -D "$executable" "$dir/binary/queen"
"${buildah[@]}" build --pull-never --file packaging/Dockerfile --build-context "binary=$dir/binary" --tag queen .
"${buildah[@]}" inspect --type image queen | jq .OCIv1.config >"$dir/config.json"

say "first start, with io_uring allowed"
start
expect_log driver=io_uring
[ "$(stat -c %u "/proc/$(entrypoint_pid)")" = 6632 ] || fail "the broker does not run as user 6632"
check_ephemeral_queue
push_durable first
pop_durable first
push_durable second
stop

say "new container on the same volume, with io_uring blocked"
start io_uring_setup io_uring_enter io_uring_register
expect_log 'driver=epoll .*Operation not permitted'
check_ephemeral_queue
pop_durable second
push_durable third
stop

say "new container on the same volume, with only submission to io_uring blocked"
start io_uring_enter
expect_log 'driver=epoll .*Operation not permitted'
check_ephemeral_queue
pop_durable third
stop

say "new volume, with a user id that has no name"
rm -r "$dir/volume"
user=(--user 1000660000:1000660000)
start
[ "$(stat -c %u "/proc/$(entrypoint_pid)")" = 1000660000 ] || fail "the broker does not run as that user"
push_durable fourth
pop_durable fourth
stop
say "the image works"
