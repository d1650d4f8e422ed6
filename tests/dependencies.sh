#!/usr/bin/env bash
# Checks the licences, duplicate versions, sources and security advisories of all dependencies
# against .cargo/deny.toml. Installs cargo-deny under target/ unless it is on PATH.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The newest version that could be installed from conda-forge. Compiling another takes minutes.
readonly version=0.19 fetch_timeout_s=30
prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/cargo-deny")
PATH=$PATH:$prefix/bin

if ! command -v cargo-deny >/dev/null; then
  rm -rf "$prefix" "$prefix.new"
  if conda=$(command -v micromamba || command -v conda); then
    "$conda" create --yes --quiet --prefix "$prefix.new" \
      --override-channels --channel conda-forge "cargo-deny=$version"
  else
    cargo install --locked --root "$prefix.new" --version "^$version" cargo-deny
  fi
  # Rename last, so that an interrupted installation is never used.
  mv "$prefix.new" "$prefix"
fi

checks=(licenses bans sources)
if timeout "$fetch_timeout_s" cargo-deny fetch db; then
  checks+=(advisories)
else
  echo "NOTE: security advisories were not checked, because their database could not be downloaded"
fi
cargo-deny --workspace --locked check "${checks[@]}"
