"""Generate `echomq.client._sync` from `echomq.client._async`.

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
SOURCE = ROOT / "src" / "echomq" / "client" / "_async"
TARGET = SOURCE.with_name("_sync")
HEADER = "# Generated from client/_async/{name} by tools/generate_sync.py. Do not edit.\n"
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
    "aio_writer": "sync_writer",
    "aapply": "apply",
    "anow_ms": "now_ms",
    "await_": "wait",
    "await_finished": "wait_finished",
}
RENAMED = {"_async": "_sync", **MEMBERS, **{f"Async{name}": name for name in PUBLIC}}
# unasync replaces single tokens, so it cannot unwrap a type.
AWAITABLE = re.compile(r"Awaitable\[((?:[^][]|\[[^][]*\])+)\]")


def read_modules(root: Path) -> dict[str, str]:
    """Return the source of each module under a directory by relative path."""
    return {path.relative_to(root).as_posix(): path.read_text("utf-8") for path in root.rglob("*.py")}


def generate() -> dict[str, str]:
    """Return the source of each generated module by relative path."""
    with tempfile.TemporaryDirectory() as directory:
        rule = unasync.Rule(str(SOURCE), directory, additional_replacements=RENAMED)
        unasync.unasync_files([str(path) for path in SOURCE.rglob("*.py")], [rule])
        for name, source in read_modules(Path(directory)).items():
            Path(directory, name).write_text(HEADER.format(name=name) + AWAITABLE.sub(r"\1", source), "utf-8")
        for command in (["check", "--select=I,F401,UP028,C416,RUF022", "--fix-only", "--unsafe-fixes"], ["format"]):
            options = ["--quiet", "--no-cache", "--config=pyproject.toml"]
            subprocess.run([sys.executable, "-m", "ruff", *command, *options, directory], check=True, cwd=ROOT)
        return read_modules(Path(directory))


def main() -> None:
    """Write or check the generated modules."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="report outdated files instead of writing them")
    check = parser.parse_args().check
    expected = generate()
    actual = read_modules(TARGET)
    outdated = sorted(name for name in expected | actual if expected.get(name) != actual.get(name))
    if check and outdated:
        sys.exit(f"Out of date in client/_sync: {', '.join(outdated)}. Run `make generate`.")
    for name in outdated:
        if name in expected:
            (TARGET / name).parent.mkdir(exist_ok=True)
            (TARGET / name).write_text(expected[name], "utf-8")
        else:
            (TARGET / name).unlink()


if __name__ == "__main__":
    main()
