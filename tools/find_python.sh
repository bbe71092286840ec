#!/usr/bin/env bash
# Print the path of Python 3.12 or later, which Django 6 needs. Tries PATH, then pyenv, then conda-forge.
set -euo pipefail
prefix="$(cd "$(dirname "$0")/.." && pwd)/build/python"

candidates=(python3.12 python3.13 python3.14 python3.15 python3)
if command -v pyenv > /dev/null; then
  candidates+=("$(pyenv root)"/versions/3.*/bin/python3)
fi
for python in "${candidates[@]}" "$prefix/bin/python3"; do
  "$python" -c 'import ensurepip, sys; assert sys.version_info >= (3, 12); print(sys.executable)' 2> /dev/null && exit
done

if ! command -v micromamba > /dev/null; then
  echo "Django 6 needs Python 3.12 or later. Install it or micromamba, or set DJANGO6_PYTHON=/path/to/python." >&2
  exit 1
fi
micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge python=3.12 >&2
echo "$prefix/bin/python3"
