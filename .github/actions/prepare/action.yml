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
    - uses: actions/setup-python@v6
      with:
        python-version: '3.11'
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/clients/go/go.mod
        cache-dependency-path: tests/clients/go/go.sum
    # Ubuntu forbids user namespaces, in which tests mount disks and make networks, and Chrome has its sandbox.
    - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    - id: rust
      run: echo "version=$(rustc --version | cut -d' ' -f2)" >>"$GITHUB_OUTPUT"
      shell: bash
    - uses: actions/cache@v5
      with:
        path: |
          ~/.cargo/registry/cache
          ~/.cache/skerry
        key: ${{ inputs.cache }}-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
        restore-keys: ${{ inputs.cache }}-${{ steps.rust.outputs.version }}-
