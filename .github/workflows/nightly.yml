# Unlike CI, every run draws new seeds. The log of a failure names the seed that reproduces it.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  explore:
    name: make ${{ matrix.target }} ${{ matrix.args }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The same container as in ci.yml.
    container:
      image: python:3.14-trixie
      options: --init --shm-size=1g
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test-all
          - target: simulate
            args: --seeds 10000
          - target: chaos
            args: --times 5 --jobs 2
    env:
      ARGS: ${{ matrix.args }}
      ECHOMQ_BUILD_MODULE: require
      ECHOMQ_BUILD_ASSETS: require
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.15" # `make test-all` repeats the fast tests on the newest version.
      - run: apt-get update && apt-get install --yes --no-install-recommends npm clang libclang-rt-dev postgresql chromium-headless-shell fonts-dejavu-core
      - run: make ${{ matrix.target }}
      - if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: failures-${{ matrix.target }}
          path: |
            build/chaos/
            build/fuzz/
          if-no-files-found: ignore
