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
        part: [planted, seeds, drills, alerts, placement, chaos, network, soak, overload, http, fuzz, decoders, projects, audit]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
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
      - run: .ci/run nightly PART=${{ matrix.part }}
