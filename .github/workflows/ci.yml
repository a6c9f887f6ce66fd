# Together, these jobs run what a plain .ci/run does, and the deferred system tests.
name: CI

on:
  pull_request:
  push:
    branches: [main]

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

permissions:
  contents: read

jobs:
  quick:
    uses: ./.github/workflows/run.yml
    with:
      arguments: quick

  system:
    strategy:
      fail-fast: false
      matrix:
        slice: [1/4, 2/4, 3/4, 4/4]
    uses: ./.github/workflows/run.yml
    with:
      arguments: system ${{ matrix.slice }}
