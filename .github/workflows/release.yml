# A tag vVERSION publishes the image, the chart and the files of packaging/dist, after packages.yml has tested them.
#
# It needs the repository variable REGISTRY: see packaging/README.md.
name: release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_USERNAME: ${{ vars.REGISTRY_USERNAME || github.actor }}

jobs:
  # Finds a wrong tag or setting before the long build.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
      packages: read
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - run: packaging/ci/check-tag "$GITHUB_REF_NAME"
      - run: packaging/ci/registry-login
        env:
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}

  packages:
    needs: check
    uses: ./.github/workflows/packages.yml

  publish:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: dist-*
          path: parts
      - run: packaging/ci/registry-login
        env:
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD || github.token }}
      - run: packaging/ci/push-image "$REGISTRY/skerry:${GITHUB_REF_NAME#v}" parts/*/*-image.tar.gz
      - run: packaging/ci/package-chart "$REGISTRY/skerry" "$RUNNER_TEMP"
      - run: helm push "$RUNNER_TEMP/skerry-${GITHUB_REF_NAME#v}.tgz" "oci://$REGISTRY/charts"
      # Last, because it announces the release, and is the only step that cannot be repeated.
      - run: packaging/ci/publish "$GITHUB_REF_NAME" parts/*
        env:
          GH_TOKEN: ${{ github.token }}
