"""Run this tree and another commit on one server: forward, back, and with the workers of both together.

Both use the dependencies of the current environment. Run it with `make test-upgrade FROM=<ref>`.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.support.servers import valkey_server
from tests.upgrade import application

_ROOT = Path(__file__).parents[2]


def _run_round(first: Path, second: Path, *, is_together: bool) -> None:
    """Start the work with one build and finish it with the other. Overlapping workers also use encryption."""
    with valkey_server() as server, tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as workers:
        shared = application.Application(Path(directory), is_encrypted=False)
        shared.outbox.create(shared.engine)

        def invocation(source: Path, phase: str) -> dict[str, Any]:
            arguments = [phase, server.url, directory, "encrypted" if is_together else "plain"]
            return {
                "args": [sys.executable, application.__file__, *arguments],
                "env": {**os.environ, "PYTHONPATH": str(source)},
            }

        for source in (first, second) if is_together else ():
            pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            worker = workers.enter_context(subprocess.Popen(**invocation(source, "work"), **pipes))
            workers.callback(_assert_running, worker)
            assert worker.stdout is not None
            assert worker.stdout.readline(), "a worker did not start"
        subprocess.run(**invocation(first, "start"), check=True)
        subprocess.run(**invocation(second, "finish"), check=True)


def _assert_running(worker: "subprocess.Popen[Any]") -> None:
    assert worker.poll() is None, "a worker has crashed"


def main(ref: str) -> None:
    with tempfile.TemporaryDirectory() as checkout:
        archive = subprocess.run(["git", "archive", ref, "src"], cwd=_ROOT, check=True, stdout=subprocess.PIPE).stdout
        subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
        old, new = Path(checkout, "src"), _ROOT / "src"
        for is_together in (False, True):
            for name, first, second in (("forward", old, new), ("back", new, old)):
                _run_round(first, second, is_together=is_together)
                sys.stdout.write(f"{name}{', together' if is_together else ''}: passed\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
