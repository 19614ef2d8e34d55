name: rust
description: Installs the Rust toolchain, and restores compiled dependencies

inputs:
  toolchain:
    description: The version of Rust
    # The version for all workflows. It is pinned because a new clippy brings new warnings, which fail the build.
    default: 1.95.0
  cache:
    description: The name of the cache, shared by jobs that compile the same things. Without it, nothing is cached.
    default: ''

runs:
  using: composite
  steps:
    - run: packaging/ci/install-rust "$TOOLCHAIN"
      shell: bash
      env:
        TOOLCHAIN: ${{ inputs.toolchain }}
    - if: inputs.cache != ''
      uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with:
        shared-key: ${{ inputs.cache }}-${{ hashFiles('.cargo/rustc') }}
        cache-bin: false
        # All branches can read the caches of main. Their own would only evict those.
        save-if: ${{ github.ref == 'refs/heads/main' }}
    # The cache keeps the tools' directories without their files, which would look like an installation.
    - if: inputs.cache != ''
      run: rm -rf target/tools
      shell: bash
