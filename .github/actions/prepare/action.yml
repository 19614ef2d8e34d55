name: prepare
description: What the tests need of a runner and .ci/setup cannot give it, and the cache of compiled dependencies

inputs:
  cache:
    description: The part of verify whose cache is used
    required: true

runs:
  using: composite
  steps:
    # The only version that the Python client has a wheel for.
    - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
      with:
        python-version: '3.11'
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with:
        go-version-file: tests/clients/go/go.mod
        cache-dependency-path: tests/clients/go/go.sum
    # .ci/setup installs mdBook with it.
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      if: inputs.cache == 'lint'
    # Ubuntu forbids user namespaces, in which tests mount disks and make networks, and Chrome has its sandbox.
    - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    - id: rust
      run: echo "version=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_OUTPUT"
      shell: bash
    - uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: |
          ~/.cargo/registry/cache
          ~/.cache/skerry
        key: ${{ inputs.cache }}-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
        restore-keys: ${{ inputs.cache }}-${{ steps.rust.outputs.version }}-
