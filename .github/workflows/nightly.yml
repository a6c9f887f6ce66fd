name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slices:
    strategy:
      fail-fast: false
      matrix:
        suite: [long, search]
        slice: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]
    uses: ./.github/workflows/run.yml
    with:
      arguments: ${{ matrix.suite }} ${{ matrix.slice }}
      timeout-minutes: 300

  # The stock host and the benches need a machine of their own: docs/internals/releasing.md.
  steps-of-a-release:
    strategy:
      fail-fast: false
      matrix:
        step: [tpm, ceph, rack, fuzz]
    uses: ./.github/workflows/run.yml
    with:
      arguments: release ${{ matrix.step }}
      timeout-minutes: 300
