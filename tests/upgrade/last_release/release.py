"""The files and the wheel of the last release, taken from Git."""

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.subprocesses import WAIT_TIMEOUT_S, environ_without_settings, wait_until

VERSION: Final = "0.1.0"
COMMIT: Final = "7b309919c"

ROOT: Final = Path(__file__).parents[3]
_DIRECTORY: Final = ROOT / "build" / f"release-{COMMIT}"
SOURCE: Final = _DIRECTORY / "source"
OLD: Final = _DIRECTORY / "venv" / "bin" / "python"
"""An interpreter with the release's wheel. It finds all other packages in the current environment."""
NEW: Final = Path(sys.executable)


def install() -> None:
    """Create `SOURCE` and `OLD`, unless an earlier run has done so for the current environment."""
    stamp, identity = _DIRECTORY / "installed", f"{sys.executable} {sys.version}"
    if stamp.exists() and stamp.read_text("utf-8") == identity:
        return
    shutil.rmtree(_DIRECTORY, ignore_errors=True)
    SOURCE.mkdir(parents=True)
    # In a container, the checkout often belongs to another user.
    git = ["git", "-c", f"safe.directory={ROOT}", "archive", COMMIT]
    archive = subprocess.run(git, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(f"Cannot read release {VERSION} from Git. In a shallow clone, run `git fetch --unshallow`.")
    subprocess.run(["tar", "-x", "-C", SOURCE], input=archive.stdout, check=True)

    uv, venv = Path(sys.executable).with_name("uv"), OLD.parents[1]
    subprocess.run([uv, "venv", "--quiet", "--python", sys.executable, venv], check=True)
    command = [str(uv), "pip", "install", "--quiet", "--python", str(OLD), "--no-deps", str(SOURCE)]
    subprocess.run(command, env={**os.environ, "ECHOMQ_BUILD_ASSETS": "no"}, check=True)
    [packages] = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"), "utf-8")
    assert run(OLD, "-c", "import echomq; print(echomq.__version__)").strip() == VERSION
    stamp.write_text(identity, "utf-8")


def environment(python: Path, **variables: str) -> dict[str, str]:
    """Return an environment in which an interpreter imports its own echomq, and finds no settings but these."""
    environ = environ_without_settings()
    if python == OLD:
        environ.pop("PYTHONPATH", None)  # `make pytest` points it at the source tree.
    return environ | variables


class ProgramError(Exception):
    """A program has exited with an error. The message has its output."""


def run(python: Path, *arguments: Path | str, cwd: Path | None = None, **variables: str) -> str:
    """Run a program with `OLD` or `NEW`, and return its standard output."""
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
