# Runs one command of ci.yml as root on Debian 12, whose packages the tests use.
name: On Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      minutes:
        type: number
        required: true
      keep:
        description: A folder to keep as an artifact of the same name
        type: string
        default: ""

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    container:
      image: python:3.11-bookworm
      # The tests mount file systems, create network namespaces, kill processes, and keep their files in memory.
      options: --privileged --init --shm-size 8g --sysctl net.ipv6.conf.all.disable_ipv6=0
      volumes:
        - /var/lib/containers # Podman cannot keep its layers on the container's own overlay
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the tests of upgrades run released commits, and the history decides whose turn it is
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE" && .ci/install && make compile
      - run: ${{ inputs.command }}
        env:
          CI_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      - if: inputs.keep != ''
        uses: actions/upload-artifact@v7
        with:
          name: ${{ inputs.keep }}
          path: ${{ inputs.keep }}
