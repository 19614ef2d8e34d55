# Every push and every pull request runs the linters and all tests that are not nightly.
name: verify

on:
  push:
    branches: ['**']
  pull_request:

permissions:
  contents: read

concurrency:
  group: verify-${{ github.ref }}
  cancel-in-progress: true

jobs:
  verify:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
        with:
          cache: ${{ matrix.part }}
      - uses: ./.github/actions/prepare
      - run: make verify PART=${{ matrix.part }}

  build:
    uses: ./.github/workflows/build.yml

  test-all:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - uses: ./.github/actions/prepare
        with:
          cache-go: true
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: tests
          path: ${{ runner.temp }}
      - run: make test-all ARCHIVE="$RUNNER_TEMP/tests.tar.zst" SHARD=${{ matrix.shard }}/${{ strategy.job-total }}

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - id: manifest
        run: sed -n 's/^rust-version = "\(.*\)"/version=\1/p' Cargo.toml | grep . >>"$GITHUB_OUTPUT"
      - uses: ./.github/actions/rust
        with:
          toolchain: ${{ steps.manifest.outputs.version }}
          cache: minimum-rust
      - run: make setup
      - run: cargo check --locked --workspace --all-targets

  # For development only: the build and the quick tests, on Apple silicon.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
        with:
          cache: macos
      # With the system's own bash and make, whatever Homebrew has installed.
      - run: PATH="/usr/bin:/bin:$PATH" make test
