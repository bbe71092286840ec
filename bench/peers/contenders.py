"""Install and start the compared job queues, each in its own environment."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

__all__ = ["BARE", "Contender", "install_peer", "own", "peers"]

_BENCH = Path(__file__).resolve().parent.parent
_NODE_PACKAGES = ("bullmq", "ioredis")


@dataclass(frozen=True, slots=True)
class Contender:
    """A job queue's benchmark command, or the reason it is unavailable."""

    name: str
    command: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()
    environ: dict[str, str] = field(default_factory=dict)
    missing: str | None = None
    is_peer: bool = False

    def start(self, role: str, url: str, count: int) -> "subprocess.Popen[str]":
        """Start the benchmark script in the given role."""
        return subprocess.Popen(
            [*self.command, role, url, str(count), *self.extra],
            cwd=_BENCH,
            env={**os.environ, **self.environ},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )


BARE = Contender("bare list", (sys.executable, "-m", "peers.bare"))


def own(mode: str) -> Contender:
    """Return echomq in one of the modes of `peers.own`."""
    return Contender(f"echomq {mode}", (sys.executable, "-m", "peers.own"), (mode,))


def peers(directory: Path) -> Iterator[Contender]:
    """Yield the other queues, installing them under `directory` if needed."""
    lines = (_BENCH / "requirements-peers.txt").read_text().splitlines()
    for line in lines:
        if line and not line.startswith("#"):
            packages = line.split()
            yield install_peer(packages[0].partition("[")[0], packages, directory)
    yield _node_peer("bullmq", directory / "node")


def install_peer(name: str, packages: list[str], directory: Path) -> Contender:
    """Return the contender that runs the module `peers.<name>`, installing its packages under `directory` if needed."""
    python = directory / name / "bin" / "python"
    if not python.exists():
        _run(sys.executable, "-m", "venv", str(directory / name))
        failure = _run(str(python), "-m", "pip", "install", "--quiet", *packages)
        if failure:
            shutil.rmtree(directory / name)
            return Contender(name, missing=failure)
    return Contender(name, (str(python), "-m", f"peers.{name}"), is_peer=True)


def _node_peer(name: str, directory: Path) -> Contender:
    node = shutil.which("node")
    if node is None or shutil.which("npm") is None:
        return Contender(name, missing="Node.js is not installed")
    if not (directory / "node_modules" / name).exists():
        directory.mkdir(parents=True, exist_ok=True)
        failure = _run("npm", "install", "--silent", "--prefix", str(directory), *_NODE_PACKAGES)
        if failure:
            return Contender(name, missing=failure)
    environ = {"NODE_PATH": str(directory / "node_modules")}
    return Contender(name, (node, f"peers/{name}.js"), environ=environ, is_peer=True)


def _run(*command: str) -> str:
    """Run a command. Return the end of its error output, or an empty string on success."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return "" if result.returncode == 0 else (result.stderr.strip() or result.stdout.strip() or "it failed")[-300:]
