#!/usr/bin/env bash
# Functions that find and install prerequisites. Sourced by run.sh and the test scripts.
# Packages are installed with apt-get; on other systems the functions fail and name what is missing.
set -euo pipefail

say() {
  printf '==> %s\n' "$*" >&2
}

as_root() {
  if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

apt_install() {
  if ! command -v apt-get >/dev/null; then
    say "apt-get was not found; install your system's equivalent of: $*"
    return 1
  fi
  say "installing $* with apt-get"
  as_root apt-get update -qq &&
    as_root env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
      install -y --no-install-recommends "$@"
}

# require_programs PROGRAM[:PACKAGE]...
require_programs() {
  local entry missing=()
  for entry in "$@"; do
    PATH=$PATH:/usr/sbin command -v "${entry%%:*}" >/dev/null || missing+=("${entry##*:}")
  done
  [ ${#missing[@]} -eq 0 ] || apt_install "${missing[@]}"
}

require_rust() {
  require_programs cc:build-essential make || return 1
  PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
  command -v cargo >/dev/null && return 0
  require_programs curl update-ca-certificates:ca-certificates || return 1
  say "installing Rust with rustup"
  curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --no-modify-path
}

# Prints a directory for temporary databases: a tmpfs if it has 2 GiB free, so that commit latency
# does not depend on other users of the disk.
fast_temp_dir() {
  local free_kib
  free_kib=$(df -k --output=avail /dev/shm 2>/dev/null | tail -n 1) || free_kib=0
  if [ -w /dev/shm ] && ((free_kib >= 2 << 20)); then echo /dev/shm; else echo "${TMPDIR:-/tmp}"; fi
}

# Prints the directory of the server binaries. Searches the same directories as the broker.
postgresql_bin_dir() {
  local dir
  for dir in "${QUEEN_PG_BIN:-/usr/local/pgsql/bin}" /usr/lib/postgresql/*/bin /usr/pgsql-*/bin; do
    if [ -x "$dir/initdb" ] && [ -x "$dir/postgres" ]; then echo "$dir" && return 0; fi
  done
  command -v pg_config >/dev/null && [ -x "$(pg_config --bindir)/initdb" ] && pg_config --bindir
}

# Installs only the binaries. By default Debian's package would also create and start a server.
require_postgresql() {
  local conf=/etc/postgresql-common/createcluster.conf status=0
  postgresql_bin_dir >/dev/null && return 0
  apt_install postgresql-common && as_root cp -p "$conf" "$conf.orig" || return 1
  echo 'create_main_cluster = false' | as_root tee -a "$conf" >/dev/null
  apt_install postgresql || status=$?
  as_root mv "$conf.orig" "$conf"
  return "$status"
}
