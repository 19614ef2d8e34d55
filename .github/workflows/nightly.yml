# Every night runs `make nightly`, each part in a job of its own. The part `upgrade` joins them once there is a release
# to upgrade from.
name: nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        part: [planted, seeds, drills, alerts, placement, chaos, soak, overload, http, etcd, fuzz, decoders, projects, audit, everything]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/prepare
        with:
          cache: processes
      - if: matrix.part == 'audit'
        run: |
          git clone --depth 1 https://github.com/rustsec/advisory-db "$RUNNER_TEMP/advisory-db"
          echo "ADVISORY_DB=$RUNNER_TEMP/advisory-db" >>"$GITHUB_ENV"
      - if: matrix.part == 'decoders'
        run: sudo apt-get update -qq && sudo apt-get install -y -qq libclang-rt-dev
      - if: matrix.part == 'etcd'
        uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
        with:
          go-version-file: tests/clients/etcd/go.mod
          cache-dependency-path: tests/clients/etcd/go.sum
      # .ci/setup installs Kubernetes with it.
      - if: matrix.part == 'etcd' || matrix.part == 'everything'
        uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - if: matrix.part != 'everything'
        run: .ci/run nightly PART=${{ matrix.part }}
      # FUSE and loop devices need the real root.
      - if: matrix.part == 'everything'
        run: sudo -E env "PATH=$PATH" .ci/run nightly PART=everything
      - if: always() && matrix.part == 'everything'
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: everything
          path: ~/.cache/skerry/target-*/everything/[0-9]*
