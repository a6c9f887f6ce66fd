# One call of .ci/run, as root on Debian 12. The other workflows only choose its arguments.
name: Run

on:
  workflow_call:
    inputs:
      arguments:
        description: The arguments of .ci/run
        type: string
        required: true
      timeout-minutes:
        type: number
        default: 90

permissions:
  contents: read

jobs:
  run:
    name: .ci/run ${{ inputs.arguments }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    container:
      image: buildpack-deps:bookworm
      # The tests make namespaces and mounts, and leave orphans for the first process to reap.
      options: --privileged --init --shm-size 2g
    env:
      LANG: C.UTF-8
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests run earlier releases from the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          post-cleanup: none
      - name: Give the checkout to root, or git refuses it
        run: chown -R root:root .
      - name: Allow user namespaces, as Debian does
        run: |
          switch=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
          if [ -e "$switch" ]; then echo 0 >"$switch"; fi
      - name: .ci/run ${{ inputs.arguments }}
        env:
          ARGUMENTS: ${{ inputs.arguments }}
        run: |
          read -ra arguments <<<"$ARGUMENTS"
          .ci/run "${arguments[@]}"
      - if: inputs.arguments == 'packages'
        uses: actions/upload-artifact@v6
        with:
          name: packages
          path: dist/
          if-no-files-found: error
