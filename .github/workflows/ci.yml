name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      is-release:
        type: boolean

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # A fixed Rust version, because each release adds clippy warnings.
      image: rust:1.95-bookworm
      # The tests use io_uring, mount file systems, and keep databases in /dev/shm.
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The scripts install k6, cargo-deny and actionlint from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash .ci/run
      - run: bash tests/release.sh
        if: inputs.is-release
        env:
          CARGO_INCREMENTAL: 0
