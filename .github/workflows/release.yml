# A tag vVERSION makes a release with the files of packaging/dist for both platforms, tried where they were made.
#
# The oldest system that is offered builds them: what it links runs on all newer ones.
name: release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - run: packaging/ci/check-tag "$GITHUB_REF_NAME"
      - run: make dist
      - run: sudo packaging/try-image
      - run: sudo packaging/try-deb /
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist-${{ matrix.runner }}
          path: dist
          if-no-files-found: error
          retention-days: 3

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          path: parts
      - run: packaging/ci/publish "$GITHUB_REF_NAME" parts/*
        env:
          GH_TOKEN: ${{ github.token }}
