name: prepare
description: Prepares an Ubuntu runner for the tests. With Python, Go and micromamba, the Makefile installs all other tools.

inputs:
  cache-go:
    description: Whether to cache Go's builds. The first job to finish saves the cache, so it should be one that fills it.
    default: 'false'

runs:
  using: composite
  steps:
    # The only version that the Python client has a wheel for.
    - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
      with:
        python-version: '3.11'
    # Of our two modules, this one needs the newer Go.
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with:
        go-version-file: tests/clients/etcd/go.mod
        cache: ${{ inputs.cache-go }}
        cache-dependency-path: tests/clients/*/go.sum
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
    # Ubuntu forbids user namespaces, in which tests mount disks and make networks, and Chrome has its sandbox.
    - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    # A runner guarantees only 14 GB of free disk, for the build, the tools and the stores' data together.
    - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      shell: bash
    # A test runs cargo offline, also in jobs that compile nothing.
    - run: cargo fetch --locked
      shell: bash
