# The steps are defined in the Makefile and in .ci/run, so that they are the same on any machine.
name: CI

on:
  push:
    branches: [main]
  pull_request:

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
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    env:
      ECHOMQ_BUILD_MODULE: require
      ECHOMQ_BUILD_ASSETS: require
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test PYTHON=python${{ matrix.python }}

  full:
    name: Everything that must pass before a merge
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    # .ci/run installs Debian's packages as root. Django 6 needs Python 3.12, and the tests that kill processes need an init.
    container:
      image: python:3.12-trixie
      options: --init --shm-size=1g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: chaos-logs
          path: build/chaos/
          if-no-files-found: ignore
