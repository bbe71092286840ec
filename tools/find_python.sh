#!/usr/bin/env bash
# Print the path of a Python that has the given version, as in `tools/find_python.sh 3.15`.
#
# This searches PATH and then pyenv. If neither has the version, micromamba installs conda-forge's build into build/.
set -euo pipefail
prefix="$(cd "$(dirname "$0")/.." && pwd)/build/python$1"

candidates=("python$1" "$prefix/bin/python$1")
if command -v pyenv > /dev/null; then
  candidates+=("$(pyenv root)/versions/$1".*/bin/python3)
fi
for python in "${candidates[@]}"; do
  "$python" -c 'import ensurepip, sys; print(sys.executable)' 2> /dev/null && exit
done

if ! command -v micromamba > /dev/null; then
  echo "Found no Python $1. Install it, or install micromamba." >&2
  exit 1
fi
micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$1" >&2
echo "$prefix/bin/python$1"
