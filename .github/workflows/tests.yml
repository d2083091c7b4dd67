# The gate for every change. Once a week: all of `make test-all FULL=1`, in parts of about equal time, and the main
# tests with the newest Python.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

# PyTorch's build for CPUs is some gigabytes smaller, and pip prefers it to the same version without "+cpu".
env:
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

# All jobs run as root on Debian 12, where make installs the programs that tests need. The tests make namespaces of
# processes and networks, which takes privileges, and look for processes that were left, which takes an init.
jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - run: .ci/run

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6, 7, 8]
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make test-all FULL=1 PART=${{ matrix.part }}/${{ strategy.job-total }}

  # The pins of tests/constraints.txt are those of Python 3.11, so this takes the newest packages.
  newest-python:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: python:3.14-bookworm
      options: --init --privileged --shm-size=4g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - run: make test CONSTRAINTS=
      - run: make test-jobs CONSTRAINTS= ONLY=gate
