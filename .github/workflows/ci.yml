name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      script:
        description: The script that runs the checks
        type: string
        required: true

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    # At least twice the time of either script on two cores; see docs/internals/contributing.md.
    timeout-minutes: 180
    container:
      # A fixed Rust version, because each release adds clippy warnings.
      image: rust:1.100-bookworm
      # The tests use io_uring, mount file systems, and keep databases in /dev/shm.
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Steps run as root, the workspace belongs to the runner's user, and the checkout action trusts it
      # only during its own step.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The scripts install k6, cargo-deny and actionlint from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: bash "$SCRIPT"
        env:
          SCRIPT: ${{ inputs.script || '.ci/run' }}
          CARGO_INCREMENTAL: 0
