# Compiles all test programs and binaries once, into the artifact `tests`. Called by verify.yml and nightly.yml.
name: build

on:
  workflow_call:

permissions:
  contents: read

jobs:
  archive:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: ./.github/actions/rust
        with:
          cache: archive
      - uses: ./.github/actions/prepare
      - run: make archive
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: tests
          path: target/tests.tar.zst
          compression-level: 0
          if-no-files-found: error
          retention-days: 3
