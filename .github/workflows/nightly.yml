# Every night runs each part of `make nightly` in a job of its own, cargo without make, and the tests of the packages.
#
# The part `upgrade` is left out, and `everything` skips its upgrade: both need the binary of the previous release.
name: nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    uses: ./.github/workflows/build.yml

  nightly:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        part: [planted, seeds, drills, alerts, placement, chaos, soak, overload, http, etcd, fuzz, decoders, projects, exercises, audit, everything]
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - uses: ./.github/actions/prepare
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: tests
          path: ${{ runner.temp }}
      - if: matrix.part == 'audit'
        run: |
          git clone --depth 1 https://github.com/rustsec/advisory-db "$RUNNER_TEMP/advisory-db"
          echo "ADVISORY_DB=$RUNNER_TEMP/advisory-db" >>"$GITHUB_ENV"
      # Besides the seeds that check each kind's coverage, explore for a fixed time.
      - if: matrix.part == 'seeds'
        run: make nightly PART=seeds MINUTES=45 ARCHIVE="$RUNNER_TEMP/tests.tar.zst"
      - if: matrix.part != 'everything'
        run: make nightly PART=${{ matrix.part }} ARCHIVE="$RUNNER_TEMP/tests.tar.zst"
      # FUSE and loop devices need the real root.
      - if: matrix.part == 'everything'
        run: sudo -E env "PATH=$PATH" "HOME=$HOME" make nightly PART=everything ARCHIVE="$RUNNER_TEMP/tests.tar.zst"
      # The upload and the actions' cleanup must be able to read and delete root's files.
      - if: always() && matrix.part == 'everything'
        run: sudo chown -R "$USER" "$HOME"
      - if: always() && matrix.part == 'everything'
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: everything
          path: target/everything/[0-9]*

  # These two have no cache and no setup, like a fresh clone. Both compile RocksDB.
  cargo-test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - run: cargo test

  cargo-install:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - run: packaging/try-install

  # This part compiles in a Debian root of its own, so it needs neither the archive nor the tools of the other parts.
  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq debian-archive-keyring
      - run: sudo -E env "PATH=$PATH" "HOME=$HOME" tests/run nightly readme

  packages:
    uses: ./.github/workflows/packages.yml
