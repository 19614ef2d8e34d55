# Builds the files of a release into the artifacts `dist-*`, and runs the .deb, the image, the Compose file and the chart.
# Called by nightly.yml and release.yml. A release build is slow, so a push runs it only if the packaging has changed.
name: packages

on:
  push:
    branches: [main]
    paths: ['packaging/**', '.github/**']
  pull_request:
    paths: ['packaging/**', '.github/**']
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binary needs a glibc at least as new as the one that it is built with, here 2.35.
    container: ubuntu:22.04
    timeout-minutes: 150
    steps:
      # Before the checkout, which makes no repository without git. The binary would then not name its commit.
      - run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends build-essential ca-certificates clang curl git libclang-dev python3 unzip
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
        env:
          DEBIAN_FRONTEND: noninteractive
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
      - run: make dist
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist-${{ matrix.runner }}
          path: dist
          if-no-files-found: error
          retention-days: 3

  deb:
    needs: dist
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist-${{ matrix.runner }}
          path: dist
      - run: sudo packaging/try-deb /

  image-and-compose:
    needs: dist
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist-${{ matrix.runner }}
          path: dist
      - run: sudo packaging/try-image
      - run: docker build --tag skerry:ci - <dist/skerry-*-image.tar.gz
      - run: packaging/try-docker skerry:ci
      - run: packaging/try-compose skerry:ci

  # Only on x86-64, whose runner comes with kind.
  chart:
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist-ubuntu-24.04
          path: dist
      - run: docker build --tag skerry:ci - <dist/skerry-*-image.tar.gz
      - run: packaging/try-chart skerry:ci
