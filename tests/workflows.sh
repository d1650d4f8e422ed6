#!/usr/bin/env bash
# Checks the GitHub Actions workflows with actionlint. Unless it is on PATH, installs it under
# target/ with micromamba or conda, or skips the check if neither is available.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/actionlint")
PATH=$PATH:$prefix/bin

if ! command -v actionlint >/dev/null; then
  if ! conda=$(command -v micromamba || command -v conda); then
    echo "NOTE: the workflows were not checked; install actionlint, micromamba or conda"
    exit 0
  fi
  rm -rf "$prefix" "$prefix.new"
  "$conda" create --yes --quiet --prefix "$prefix.new" --override-channels --channel conda-forge actionlint=1.7
  # Rename last, so that an interrupted installation is never used.
  mv "$prefix.new" "$prefix"
fi

actionlint .github/workflows/*.yml
