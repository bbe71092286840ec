"""Increment the native module's version if its code, or a script that it mirrors, has changed.

Clients only use a module whose version equals their `MODULE_VERSION`. module/fingerprint records the code that the
current version stands for. After a merge conflict in the version or the fingerprint, keep the higher version and run
this tool again.
"""

import argparse
import hashlib
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.scripts import load_script

ROOT: Final = Path(__file__).resolve().parents[1]
RECORD: Final = "module/fingerprint"
DECLARATIONS: Final = ("module/src/module.c", "src/echomq/connector/dispatch.py")
ADVICE: Final = (
    "The native module or a script that it mirrors has changed. Make sure that they still agree, then run"
    " `python tools/module_version.py` to increment the module's version."
)

_VERSION: Final = re.compile(r"^(#define MODULE_VERSION |MODULE_VERSION: Final = )(\d+)$", re.MULTILINE)
_C_COMMENT: Final = re.compile(r"(?<!\S)/\*.*?\*/", re.DOTALL)
_LUA_COMMENT: Final = re.compile(r"^ *--.*", re.MULTILINE)


def mirrored_scripts() -> list[str]:
    """Return the scripts that have a native command, with the fragments that they include."""
    transitions = {transition.name: transition for transition in TRANSITIONS}
    return [load_script(transitions[name]).text.decode() for name in sorted(NATIVE_COMMANDS)]


def is_current(root: Path, scripts: Sequence[str]) -> bool:
    """Return whether the module and the client both declare the version that is recorded for this code."""
    record, fingerprint = _read(root / RECORD), _fingerprint(root, scripts)
    return all(record == f"{version} {fingerprint}\n" for version in declared_versions(root))


def declared_versions(root: Path) -> list[int]:
    """Return the versions of the module and the client."""
    return [int(_VERSION.findall(_read(root / name))[0][1]) for name in DECLARATIONS]


def increment(root: Path, scripts: Sequence[str]) -> None:
    """Declare the next version and record the fingerprint for it."""
    version = max(declared_versions(root)) + 1
    for name in DECLARATIONS:
        (root / name).write_text(_VERSION.sub(rf"\g<1>{version}", _read(root / name)), encoding="utf-8")
    (root / RECORD).write_text(f"{version} {_fingerprint(root, scripts)}\n", encoding="utf-8")


def _fingerprint(root: Path, scripts: Sequence[str]) -> str:
    """Hash the C sources and the scripts, ignoring comment lines and indentation."""
    code = [_C_COMMENT.sub("", _read(path)) for path in sorted((root / "module" / "src").rglob("*.[ch]"))]
    code += [_LUA_COMMENT.sub("", script) for script in scripts]
    return hashlib.sha256(" ".join(word for text in code for word in text.split()).encode()).hexdigest()


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def main() -> int:
    """Update or check the version, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="exit with 1 if the version has to be incremented")
    options = parser.parse_args()
    scripts = mirrored_scripts()
    if is_current(ROOT, scripts):
        return 0
    if options.check:
        sys.stderr.write(f"{ADVICE}\n")
        return 1
    increment(ROOT, scripts)
    return 0


if __name__ == "__main__":
    sys.exit(main())
