#!/usr/bin/env bash
# Print the path of a Python that has one of the given versions, as in `tools/find_python.sh 3.12 3.13`.
#
# If micromamba is installed, this installs conda-forge's build of the first version into build/. That build is optimized,
# and runs the tests a quarter faster than a default build of pyenv. Otherwise, this searches PATH and then pyenv.
set -euo pipefail
prefix="$(cd "$(dirname "$0")/.." && pwd)/build/python$1"

if [ ! -x "$prefix/bin/python$1" ] && command -v micromamba > /dev/null; then
  micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$1" >&2 || true
fi

candidates=("$prefix/bin/python$1")
for version in "$@"; do
  candidates+=("python$version")
  if command -v pyenv > /dev/null; then
    candidates+=("$(pyenv root)/versions/$version".*/bin/python3)
  fi
done
for python in "${candidates[@]}"; do
  "$python" -c 'import ensurepip, sys; print(sys.executable)' 2> /dev/null && exit
done

echo "Found none of these versions of Python: $*. Install one of them, or install micromamba." >&2
exit 1
