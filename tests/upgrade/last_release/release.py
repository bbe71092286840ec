"""The files and the wheel of each release, taken from Git."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.support.subprocesses import WAIT_TIMEOUT_S, environ_without_settings, wait_until

ROOT: Final = Path(__file__).parents[3]


@dataclass(frozen=True)
class Release:
    """A released version, which `install` puts into `build/`."""

    version: str
    commit: str

    @property
    def _directory(self) -> Path:
        return ROOT / "build" / f"release-{self.commit}"

    @property
    def source(self) -> Path:
        """The release's repository."""
        return self._directory / "source"

    @property
    def python(self) -> Path:
        """An interpreter with the release's wheel. It finds all other packages in the current environment."""
        return self._directory / "venv" / "bin" / "python"

    def install(self) -> None:
        """Create `source` and `python`, unless an earlier run has done so for the current environment."""
        stamp, identity = self._directory / "installed", f"{sys.executable} {sys.version}"
        if stamp.exists() and stamp.read_text("utf-8") == identity:
            return
        shutil.rmtree(self._directory, ignore_errors=True)
        self.source.mkdir(parents=True)
        # In a container, the checkout often belongs to another user.
        git = ["git", "-c", f"safe.directory={ROOT}", "archive", self.commit]
        archive = subprocess.run(git, cwd=ROOT, stdout=subprocess.PIPE, check=False)
        if archive.returncode:
            sys.exit(f"Cannot read release {self.version} from Git. In a shallow clone, run `git fetch --unshallow`.")
        subprocess.run(["tar", "-x", "-C", self.source], input=archive.stdout, check=True)

        uv, venv = Path(sys.executable).with_name("uv"), self.python.parents[1]
        subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, venv], check=True)
        command = [str(uv), "pip", "install", "--quiet", "--python", str(self.python), "--no-deps", str(self.source)]
        subprocess.run(command, env={**os.environ, "ECHOMQ_BUILD_ASSETS": "no"}, check=True)
        [packages] = venv.glob("lib/*/site-packages")
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"), "utf-8")
        assert run(self.python, "-c", "import echomq; print(echomq.__version__)").strip() == self.version
        if self == LAST:  # The generated pages of its manual are not in Git.
            run(self.python, "-m", "tools.site_pages", cwd=self.source)
        stamp.write_text(identity, "utf-8")


RELEASES: Final = (Release("0.1.0", "7b309919c"), Release("0.2.0", "9eecc67bc"))
"""Oldest first. The current code finishes the stored work of all of them, and runs the programs of the last."""
FIRST: Final = RELEASES[0]
LAST: Final = RELEASES[-1]
NEW: Final = Path(sys.executable)


def environment(python: Path, **variables: str) -> dict[str, str]:
    """Return an environment in which an interpreter imports its own echomq, and finds no settings but these."""
    environ = environ_without_settings()
    if python != NEW:
        environ.pop("PYTHONPATH", None)  # `make pytest` points it at the source tree.
    return environ | variables


class ProgramError(Exception):
    """A program has exited with an error. The message has its output."""


def run(python: Path, *arguments: Path | str, cwd: Path | None = None, **variables: str) -> str:
    """Run a program with a release's interpreter or `NEW`, and return its standard output."""
    result = subprocess.run(
        [python, *arguments],
        cwd=cwd,
        env=environment(python, **variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    if result.returncode:
        raise ProgramError(result.stdout + result.stderr)
    return result.stdout


@contextmanager
def running(python: Path, *arguments: str, cwd: Path, **variables: str) -> Iterator[None]:
    """Run a worker's command, wait until the worker has started, and check that it shuts down cleanly."""
    log, environ = cwd / "worker.log", environment(python, **variables)
    with log.open("wb") as file, subprocess.Popen([python, *arguments], cwd=cwd, env=environ, stderr=file) as worker:
        try:
            wait_until(lambda: worker.poll() is not None or "Worker started" in log.read_text("utf-8"))
            if worker.poll() is not None:
                raise ProgramError(log.read_text("utf-8"))
            yield
            worker.terminate()
            assert worker.wait(WAIT_TIMEOUT_S) == 0, log.read_text("utf-8")
        finally:
            worker.kill()
