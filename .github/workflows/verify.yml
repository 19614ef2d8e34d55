# Every push and every pull request runs `make verify`, each part in a job of its own.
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
        part: [lint, test, seeds, processes, drills]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/prepare
        with:
          cache: ${{ matrix.part }}
      - run: .ci/run verify PART=${{ matrix.part }}

  # For development only: the build and the quick tests, on Apple silicon.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      # With the system's own bash and make, whatever Homebrew has installed.
      - run: PATH="/usr/bin:/bin:$PATH" make test
