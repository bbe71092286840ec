"""Check the format of the Lua files with StyLua, and the assembled scripts with luacheck.

StyLua is pinned in package-lock.json, and is downloaded like the browser libraries. luacheck comes from the system's
package manager. A tool that is not available is skipped with a warning, unless `ECHOMQ_LUA_TOOLS` is `require`.
"""

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import Script, load_script
from hatch_build import DownloadError, read_package_file

ROOT: Final = Path(__file__).resolve().parents[1]

_WARNING: Final = re.compile(r"^(\d+)\.lua:(\d+):\d+: \((\w+)\) (.*)$", re.MULTILINE)
_UNUSED: Final = ("W2", "W3")  # The prefixes of luacheck's codes for unused variables and values.
_NPM_ARCHITECTURES: Final = {"x86_64": "x64", "aarch64": "arm64"}


def run_stylua(*, check: bool) -> bool:
    """Format the files, or only print the differences. Return whether that succeeded."""
    architecture = _NPM_ARCHITECTURES.get(platform.machine(), platform.machine())
    try:
        program = read_package_file(ROOT, f"@johnnymorganz/stylua-bin-{sys.platform}-{architecture}", "stylua")
    except KeyError:
        return _report_missing(f"StyLua has no build for {sys.platform} on {architecture}.")
    except DownloadError as error:
        return _report_missing(f"StyLua is not available: {error}.")
    with tempfile.TemporaryDirectory(dir=ROOT / ".cache") as directory:
        path = Path(directory, "stylua")
        path.write_bytes(program)
        path.chmod(0o700)
        return subprocess.run([path, *(["--check"] if check else []), "src"], cwd=ROOT, check=False).returncode == 0


def run_luacheck() -> bool:
    """Print the warnings about all scripts, and return whether there were none."""
    if not shutil.which("luacheck"):
        return _report_missing("luacheck is not installed. Run `apt-get install lua-check` or `brew install luacheck`.")
    warnings = find_warnings([load_script(transition) for transition in TRANSITIONS])
    for warning in warnings:
        print(warning)
    return not warnings


def find_warnings(scripts: Sequence[Script]) -> list[str]:
    """Return each of luacheck's warnings once, with the file and line that the code was assembled from."""
    with tempfile.TemporaryDirectory() as directory:
        for index, script in enumerate(scripts):
            Path(directory, f"{index}.lua").write_bytes(script.text)
        command = ["luacheck", ".", f"--config={ROOT / '.luacheckrc'}", "--codes", "--formatter=plain"]
        result = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, check=False)
    found = Counter(
        (scripts[int(index)].origins[int(line) - 1], code, re.sub(r" on line \d+", "", message))
        for index, line, code, message in _WARNING.findall(result.stdout)
    )
    if not found:
        result.check_returncode()
    # A fragment is copied into many scripts, and what it defines is only unused if none of them uses it.
    copies = Counter(origin for script in scripts for origin in script.origins)
    return sorted(
        f"{origin}: ({code}) {message}"
        for (origin, code, message), count in found.items()
        if "(prologue)" not in origin and (count >= copies[origin] or not code.startswith(_UNUSED))
    )


def _report_missing(message: str) -> bool:
    """Report a tool that cannot run, and return whether that is acceptable."""
    may_skip = os.environ.get("ECHOMQ_LUA_TOOLS") != "require"
    print(f"{'Skipping a check of the Lua' if may_skip else 'Cannot check the Lua'}. {message}", file=sys.stderr)
    return may_skip


def main() -> int:
    """Run the tools, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--format", action="store_true", help="rewrite the files instead of checking them")
    results = [run_stylua(check=False)] if parser.parse_args().format else [run_stylua(check=True), run_luacheck()]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
