"""Install and start the compared job queues, each in its own environment."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

__all__ = ["Contender", "install_peer"]

_BENCH = Path(__file__).resolve().parent.parent


@dataclass(frozen=True, slots=True)
class Contender:
    """A job queue's benchmark command, or the reason it is unavailable."""

    name: str
    command: tuple[str, ...] = ()
    environ: dict[str, str] = field(default_factory=dict)
    missing: str | None = None

    def start(self, role: str, url: str, count: int) -> "subprocess.Popen[str]":
        """Start the benchmark script in the given role."""
        return subprocess.Popen(
            [*self.command, role, url, str(count)],
            cwd=_BENCH,
            env={**os.environ, **self.environ},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )


def install_peer(name: str, packages: list[str], directory: Path, python: str = sys.executable) -> Contender:
    """Return the contender that runs the module `peers.<name>`, installing its packages under `directory` if needed."""
    interpreter = directory / name / "bin" / "python"
    if not interpreter.exists():
        failure = _run(python, "-m", "venv", str(directory / name))
        failure = failure or _run(str(interpreter), "-m", "pip", "install", "--quiet", *packages)
        if failure:
            shutil.rmtree(directory / name, ignore_errors=True)
            return Contender(name, missing=failure)
    return Contender(name, (str(interpreter), "-m", f"peers.{name}"))


def _run(*command: str) -> str:
    """Run a command. Return the end of its error output, or an empty string on success."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return "" if result.returncode == 0 else (result.stderr.strip() or result.stdout.strip() or "it failed")[-300:]
