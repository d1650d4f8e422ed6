# Publishes a GitHub release and a container image for a tag such as v0.4.0.
# A run that is started by hand is a rehearsal: it publishes nothing, even if it runs on a tag.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      script: .ci/run

  release-checks:
    uses: ./.github/workflows/ci.yml
    with:
      script: tests/release.sh

  artifacts:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # The build system determines the minimum glibc, and the runner's own is too recent.
    container:
      image: rust:1.100-bookworm
      # Docker's default profile blocks io_uring, which the training must use.
      options: --security-opt seccomp=unconfined
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup component add llvm-tools
      - run: bash packaging/release.sh --out dist
      - run: bash tests/package.sh dist
      - name: Check that the tag names this version
        if: github.ref_type == 'tag'
        run: ls "dist/queen-${GITHUB_REF_NAME#v}-linux-$(uname -m).tar.gz"
      - name: Check the documented glibc version
        run: |
          glibc=$(tar -xzOf dist/queen-*.tar.gz --wildcards '*/INSTALL.txt' | grep -o 'glibc [0-9.]* or later')
          grep -F "$glibc" docs/operations/deployment.md
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: dist
          if-no-files-found: error

  images:
    needs: [ci, release-checks, artifacts]
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build -f packaging/Dockerfile -t queen .
      - run: docker run --rm queen --version
      - name: Push the image of this architecture
        if: github.event_name == 'push'
        env:
          ARCHITECTURE: ${{ matrix.architecture }}
          GH_TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$ARCHITECTURE
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker tag queen "$image"
          docker push "$image"

  publish:
    needs: images
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: built
      - name: Combine the artifacts
        run: |
          for directory in built/*; do (cd "$directory" && sha256sum --check SHA256SUMS); done
          mkdir dist
          # The libraries are the same for both architectures.
          cp built/amd64/queen* built/arm64/*.tar.gz built/arm64/*.deb dist
          (cd dist && sha256sum queen* >SHA256SUMS)
      - name: Publish the multi-architecture image
        if: github.event_name == 'push'
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Publish the release
        if: github.event_name == 'push'
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = $2 == version; next } found' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "queen ${GITHUB_REF_NAME#v}" --notes-file notes.md dist/*
