name: Skerry
description: Gives a job a TiKV to test against. A whole cluster in one process, ready in a second or two, gone with the job.

inputs:
  version:
    description: The release to download
    default: '0.2.0'
  download:
    description: Where the release's files are, an address or a directory; the release of this repository if empty
    default: ''
  arguments:
    description: 'Further arguments of `skerry playground`, for example `--stores 1 --api-version 2`'
    default: ''

outputs:
  scheduler:
    description: The scheduler's address, which clients of TiKV call a PD endpoint
    value: ${{ steps.start.outputs.scheduler }}
  pid:
    description: The process, for those who want to end it before the job ends
    value: ${{ steps.start.outputs.pid }}

runs:
  using: composite
  steps:
    - id: start
      shell: bash
      run: '"$GITHUB_ACTION_PATH/packaging/ci/start"'
      env:
        SKERRY_VERSION: ${{ inputs.version }}
        SKERRY_DOWNLOAD: ${{ inputs.download }}
        SKERRY_ARGUMENTS: ${{ inputs.arguments }}
