"""Generate a `sync.py` beside each `aio.py` of the package, and a `<name>_sync.py` beside each `<name>_aio.py`.

unasync removes `async` and `await`, and every name of the form `AsyncX` becomes `SyncX`, except for those in `RENAMED`.
Docstrings are copied, so they must be true of both versions. With `--check`, nothing is written and the exit status is
1 if a file is out of date.
"""

import argparse
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import unasync

ROOT = Path(__file__).resolve().parents[1]
PACKAGE = ROOT / "src" / "echomq"
HEADER = "# Generated from {name} by tools/generate_sync.py. Do not edit.\n"
# The public clients have the short name, like the sync method of every pair.
PUBLIC = (
    "AuditLog",
    "Bulk",
    "ConsumerClient",
    "History",
    "Inspector",
    "Jobs",
    "Lanes",
    "Schedules",
    "SharedState",
    "Workers",
    "Workflows",
)
# Members of objects that serve both kinds of caller.
MEMBERS = {
    "aio": "sync",
    "aapply": "apply",
    "acount": "count",
    "anow_ms": "now_ms",
    "aon_wait": "on_wait",
    "aon_write": "on_write",
    "await_": "wait",
    "await_finished": "wait_finished",
}
RENAMED = {**MEMBERS, **{f"Async{name}": name for name in PUBLIC}}
# unasync replaces single tokens, so it cannot unwrap a type.
AWAITABLE = re.compile(r"Awaitable\[((?:[^][]|\[[^][]*\])+)\]")


def find_modules(root: Path, kind: str) -> list[Path]:
    """Return the `aio` or the `sync` modules under a directory."""
    return [*root.rglob(f"{kind}.py"), *root.rglob(f"*_{kind}.py")]


def read_generated(root: Path) -> dict[str, str]:
    """Return the source of each generated module under a directory by relative path."""
    return {path.relative_to(root).as_posix(): path.read_text("utf-8") for path in find_modules(root, "sync")}


def generate() -> dict[str, str]:
    """Return the source that each generated module should have by relative path."""
    sources = find_modules(PACKAGE, "aio")
    modules = {path.stem: path.stem.removesuffix("aio") + "sync" for path in sources}
    with tempfile.TemporaryDirectory() as directory:
        rule = unasync.Rule(str(PACKAGE), directory, additional_replacements=RENAMED | modules)
        unasync.unasync_files([str(path) for path in sources], [rule])
        for path in find_modules(Path(directory), "aio"):
            source = HEADER.format(name=path.name) + AWAITABLE.sub(r"\1", path.read_text("utf-8"))
            path.rename(path.with_stem(modules[path.stem])).write_text(source, "utf-8")
        for command in (["check", "--select=I,F401,UP028,C416,RUF022", "--fix-only", "--unsafe-fixes"], ["format"]):
            options = ["--quiet", "--no-cache", "--config=pyproject.toml"]
            subprocess.run([sys.executable, "-m", "ruff", *command, *options, directory], check=True, cwd=ROOT)
        return read_generated(Path(directory))


def main() -> None:
    """Write or check the generated modules."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="report outdated files instead of writing them")
    check = parser.parse_args().check
    expected = generate()
    actual = read_generated(PACKAGE)
    outdated = sorted(name for name in expected | actual if expected.get(name) != actual.get(name))
    if check and outdated:
        sys.exit(f"Out of date: {', '.join(outdated)}. Run `make generate`.")
    for name in outdated:
        if name in expected:
            (PACKAGE / name).write_text(expected[name], "utf-8")
        else:
            (PACKAGE / name).unlink()


if __name__ == "__main__":
    main()
