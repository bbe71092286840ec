# The steps are defined in the Makefile and in .ci/run, so that they are the same on any machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  fast:
    name: make test on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    env:
      ECHOMQ_BUILD_MODULE: require
      ECHOMQ_BUILD_ASSETS: require
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python${{ matrix.python }}

  macos:
    name: make demo and make test on macOS
    runs-on: macos-15
    timeout-minutes: 30
    env:
      ECHOMQ_BUILD_MODULE: require
      ECHOMQ_BUILD_ASSETS: require
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - run: make demo test

  # Valkey does not run on Windows, so the tests that need a server are skipped. `make test-windows` runs them under Wine.
  windows:
    name: tests/windows on Windows
    runs-on: windows-2025
    timeout-minutes: 20
    env:
      ECHOMQ_BUILD_ASSETS: require
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version-file: .python-version
      - run: python -m pip install ".[all]" --group windows
      - run: python -m pytest tests/windows

  full:
    name: Everything that must pass before a merge
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    # .ci/run installs Debian's packages as root. The tests that kill processes need an init.
    container:
      image: python:3.14-trixie
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # `make test-upgrade` takes the last release from the history.
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.15" # .ci/run repeats a sample of the fast tests on the newest version.
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: chaos-logs
          path: build/chaos/
          if-no-files-found: ignore
