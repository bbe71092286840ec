# Pushing a tag publishes it. A manual run is a rehearsal, which publishes nothing. See RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0
      - name: Check the tag against main, the version and the changelog
        if: github.event_name == 'push'
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version="${GITHUB_REF_NAME#v}"
          git merge-base --is-ancestor HEAD origin/main || fail "Tag a commit that is on main."
          file=src/echomq/_utils/version.py
          grep -qxF "__version__ = \"$version\"" "$file" || fail "Set the version in $file to $version."
          grep -q "^## $version ([0-9-]*)$" CHANGELOG.md || fail "Give $version a dated section in CHANGELOG.md."

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  build:
    needs: check
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    strategy:
      matrix:
        include:
          - { name: x86_64, os: ubuntu-24.04, module: require, files: "*.whl" }
          - { name: aarch64, os: ubuntu-24.04-arm, module: require, files: "*.whl" }
          # The sdist, and the wheel for macOS, Windows, Alpine and every other platform.
          - { name: pure, os: ubuntu-24.04, module: "no", files: "*" }
    # Each run of the matrix sets its own output. An empty value does not replace another.
    outputs:
      x86_64: ${{ matrix.name == 'x86_64' && steps.upload.outputs.artifact-id || '' }}
      aarch64: ${{ matrix.name == 'aarch64' && steps.upload.outputs.artifact-id || '' }}
      pure: ${{ matrix.name == 'pure' && steps.upload.outputs.artifact-id || '' }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.14"
      - run: make dist PYTHON=python3.14 MODULE=${{ matrix.module }}
      - name: Check that the sources are still those of the commit
        run: git diff --exit-code HEAD
      - id: upload
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist-${{ matrix.name }}
          path: dist/${{ matrix.files }}
          if-no-files-found: error

  install:
    needs: build
    runs-on: ${{ matrix.os }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@5fda3b95a4ea91299a34e894583c3862153e4b97 # v7.0.0
        with:
          python-version: "3.14"
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          artifact-ids: ${{ needs.build.outputs.x86_64 }},${{ needs.build.outputs.aarch64 }},${{ needs.build.outputs.pure }}
          merge-multiple: true
          path: dist
      - name: Install the wheel that pip chooses, without compiling anything
        run: |
          pip install --only-binary :all: --no-index --no-deps --find-links dist echomq
          pip install --only-binary :all: "echomq[all]"
          echomq --help
      - if: runner.os == 'Linux'
        run: echomq module path
      - if: runner.os != 'Windows'
        run: python -m examples.demo

  # Only this job can obtain a token from PyPI, so it runs none of the project's code or dependencies.
  # It selects artifacts by id, because any job, and so any dependency of the tests, can upload one under any name.
  publish:
    if: github.event_name == 'push'
    needs: [test, build, install]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment:
      name: pypi
      url: https://pypi.org/project/echomq/
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          artifact-ids: ${{ needs.build.outputs.x86_64 }},${{ needs.build.outputs.aarch64 }},${{ needs.build.outputs.pure }}
          merge-multiple: true
          path: dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
