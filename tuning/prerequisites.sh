#!/usr/bin/env bash
# Functions that find and install prerequisites. Sourced by run.sh and the test scripts.
# Packages are installed with apt-get; on other systems the functions fail and name what is missing.
set -euo pipefail

checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
# Holds the builds, and the tools that the scripts install.
target_dir=$(cd "$checkout" && realpath -m "${CARGO_TARGET_DIR:-target}")
# Where `require_node` installs. Scripts that run after it need it too.
PATH=$target_dir/node/bin:$PATH

say() {
  printf '==> %s\n' "$*" >&2
}

as_root() {
  if [ "$(id -u)" -eq 0 ]; then
    "$@"
  elif command -v sudo >/dev/null; then
    sudo "$@"
  else
    say "this needs root or sudo: $*"
    return 1
  fi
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

require_venv() {
  require_programs python3 && { python3 -c 'import venv, ensurepip' 2>/dev/null || apt_install python3-venv; }
}

# has_rust VERSION: whether cargo and rustc are at least that new.
has_rust() {
  local program version
  for program in cargo rustc; do
    version=$("$program" --version 2>/dev/null | cut -d' ' -f2) || return 1
    printf '%s\n' "$1" "$version" | sort --version-sort --check=quiet || return 1
  done
}

# select_rust VERSION: finds or installs such a toolchain, without changing the user's default.
select_rust() {
  local toolchain
  has_rust "$1" && return 0
  # A distribution's older cargo can precede that of rustup.
  PATH=${CARGO_HOME:-$HOME/.cargo}/bin:$PATH
  has_rust "$1" && return 0
  if ! command -v rustup >/dev/null; then
    require_programs curl update-ca-certificates:ca-certificates || return 1
    say "installing Rust with rustup"
    curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --no-modify-path && hash -r && has_rust "$1"
    return
  fi
  for toolchain in $(rustup toolchain list --quiet); do
    export RUSTUP_TOOLCHAIN=$toolchain
    has_rust "$1" && return 0
  done
  say "installing Rust $1 with rustup"
  rustup toolchain install --no-self-update "$1" && export RUSTUP_TOOLCHAIN=$1 && has_rust "$1"
}

require_rust() {
  local version
  version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' "$checkout/Cargo.toml")
  if ! require_programs cc:build-essential make; then
    say "queen needs a C compiler and make (Debian: apt-get install build-essential)"
    return 1
  elif ! select_rust "$version"; then
    say "queen needs Rust $version or later; install it from https://rustup.rs, or run: rustup update stable"
    return 1
  fi
  # Overrides a directory in the user's Cargo configuration, where the scripts would not find the builds.
  export CARGO_TARGET_DIR=$target_dir
  # The path in .cargo/config.toml is valid only for the default directory.
  install -D -m 644 -t "$target_dir" "$checkout/.cargo/jemalloc.site"
  export CONFIG_SITE=../../../../../../jemalloc.site
}

# has_node MAJOR: whether npm and a Node.js that is at least that new are installed.
has_node() {
  local version
  command -v npm >/dev/null && version=$(node -p 'parseInt(process.versions.node)' 2>/dev/null) && ((version >= $1))
}

# download_node MAJOR DIRECTORY: unpacks the newest official build. Runs in a subshell, for its trap.
download_node() (
  url=${NODEJS_ORG_MIRROR:-https://nodejs.org/dist}/latest-v$1.x
  architecture=$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/')
  mkdir -p "$target_dir" && work=$(mktemp -d "$target_dir/node.XXXXXX") && cd "$work" || return 1
  trap 'rm -rf "$work"' EXIT
  curl -sSfL "$url/SHASUMS256.txt" | grep -E " node-v[0-9.]+-linux-$architecture\.tar\.gz$" >checksum &&
    read -r _ archive <checksum && curl -#fLO "$url/$archive" && sha256sum --check --quiet checksum >&2 &&
    tar -xzf "$archive" --no-same-owner && rm -rf "$2" && mv "${archive%.tar.gz}" "$2"
)

# Distributions package older versions than the JavaScript library needs.
require_node() {
  local major
  major=$(sed -n 's/.*"node": ">=\([0-9]*\)".*/\1/p' "$checkout/package.json")
  has_node "$major" && return 0
  say "installing Node.js $major into $target_dir/node"
  require_programs curl update-ca-certificates:ca-certificates && download_node "$major" "$target_dir/node" && hash -r &&
    { has_node "$major" || { apt_install libatomic1 && has_node "$major"; }; } && return 0
  say "this needs Node.js $major or later, with npm; install it from https://nodejs.org"
  return 1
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

createcluster_conf=/etc/postgresql-common/createcluster.conf
# The comment distinguishes this line from an administrator's own setting.
no_main_cluster='create_main_cluster = false # while queen installs PostgreSQL'

restore_createcluster_conf() {
  if grep -qsx "$no_main_cluster" "$createcluster_conf"; then
    as_root sed -i --follow-symlinks "/^$no_main_cluster\$/d" "$createcluster_conf" ||
      say "remove this line from $createcluster_conf: $no_main_cluster"
  fi
}

# Installs only the binaries. By default Debian's package would also create and start a server.
# Runs in a subshell, so that the caller keeps its traps.
require_postgresql() (
  conf=$createcluster_conf
  # Also removes the line of an earlier run that was killed.
  trap restore_createcluster_conf EXIT
  # With a trap, the shell waits for apt-get, which needs the line until it exits.
  trap 'exit 143' TERM HUP
  postgresql_bin_dir >/dev/null && return 0
  apt_install postgresql-common || return 1
  # The last line may lack its newline.
  [ -z "$(tail -c 1 "$conf")" ] || echo | as_root tee -a "$conf" >/dev/null
  echo "$no_main_cluster" | as_root tee -a "$conf" >/dev/null && apt_install postgresql
)
