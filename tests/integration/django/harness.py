"""Run commands and workers in a Django project."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, Self

import psutil

EXAMPLES: Final = Path(__file__).parents[3] / "examples"
TIMEOUT_S: Final = 240  # Only reached when a test fails.


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


class Project:
    """A project directory and the environment that its processes get."""

    def __init__(self, path: Path, url: str) -> None:
        self.path = path
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("ECHOMQ_", "PG"))}
        self.environ = inherited | {"ECHOMQ_URL": url, "ECHOMQ_HOME": str(path / "home")}

    @classmethod
    def copy(cls, source: Path, directory: Path, url: str) -> Self:
        ignore = shutil.ignore_patterns("__pycache__", "*.sqlite3")
        return cls(shutil.copytree(source, directory / source.name, ignore=ignore), url)

    def configure(self, **settings: object) -> None:
        """Override settings of the test project."""
        self.environ["OVERRIDES"] = json.dumps(json.loads(self.environ.get("OVERRIDES", "{}")) | settings)

    def python(self, *arguments: str, code: int = 0, cwd: Path | None = None) -> str:
        """Run Python, check its exit code and return its stdout and stderr."""
        result = subprocess.run(
            [sys.executable, *arguments],
            cwd=cwd or self.path,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert result.returncode == code, result.stdout
        return result.stdout

    def manage(self, *arguments: str, code: int = 0) -> str:
        return self.python("manage.py", *arguments, code=code)

    def shell(self, source: str) -> str:
        return self.manage("shell", "--verbosity=0", "--command", source).strip()

    @contextlib.contextmanager
    def worker(self, *arguments: str) -> Iterator[psutil.Popen]:
        """Run a worker. Unless the test has ended it, it must shut down cleanly."""
        with tempfile.TemporaryFile("w+") as log:
            command = [sys.executable, "manage.py", "echomq", "worker", *arguments]
            process = psutil.Popen(command, cwd=self.path, env=self.environ, stderr=log, start_new_session=True)
            try:
                yield process
                if process.poll() != -signal.SIGKILL:
                    process.terminate()
                    assert process.wait(TIMEOUT_S) == 0
            finally:
                kill_tree(process)
                log.seek(0)
                print("".join([line for line in log if "Job completed" not in line][-100:]))


def run_outbox_cases(project: Project, database: Mapping[str, object], *, has_outbox: bool = True) -> None:
    """Run `cases.outbox` on a default database. Of the two further databases, `legacy` has no outbox."""
    others = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.db"} for alias in ("other", "legacy")}
    aliases = ["default", "other"] if has_outbox else []
    project.configure(DATABASES={"default": database, **others}, ECHOMQ={"OUTBOX_DATABASES": aliases})
    output = project.shell("import cases.outbox; cases.outbox.main()")
    assert output.count("echomq_outbox does not exist") == output.count("Add 'legacy' to") == has_outbox, output


def kill_tree(process: psutil.Popen) -> None:
    """Send SIGKILL to a process and its descendants."""
    if process.poll() is None:
        for member in [process, *process.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                member.kill()
        wait_until(lambda: process.poll() is not None)
