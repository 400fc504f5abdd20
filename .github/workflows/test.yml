name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    runs-on: ubuntu-latest
    # As root on Debian, ./run installs Java and Chromium itself.
    container:
      image: node:26-trixie
      # The tests mount loop devices, and the nightly run also creates network and mount namespaces.
      options: --init --shm-size=4g --privileged
    timeout-minutes: 360
    env:
      NIGHTLY: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/compat takes the releases from git
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Core and extended tiers
        if: env.NIGHTLY != 'true'
        run: bash .ci/run
      - uses: actions/setup-go@v6
        if: env.NIGHTLY == 'true'
        with:
          go-version: stable
          cache: false
      - name: Every test, with a new seed
        if: env.NIGHTLY == 'true'
        run: ./run test --all
      - uses: actions/upload-artifact@v7
        if: env.NIGHTLY == 'true' && !cancelled()
        with:
          name: coverage
          path: build/coverage/html

  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Fast tier
        run: ./run test --fast
