"""The compared queues: how to install and start each, what it guarantees, and how to see that it has finished."""

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from redis import Redis

AT_LEAST_ONCE = "At least once"
ROOT = Path(__file__).resolve().parents[2]
# Pinned, so that all queues do the same work. Rich, which echomq needs, does not allow the faster Pygments 3.
WORK_PACKAGES = ("django==6.1.4", "psycopg[binary]==3.3.11", "pillow==13.1.0", "pygments==2.21.1", "pydantic==2.14.4")


class UnavailableError(Exception):
    """A queue could not be installed."""


@dataclass(frozen=True)
class Queue:
    """A job queue.

    Attributes:
        name: The name in `--queues`, and of the application in `peers`.
        title: The name in the documentation.
        packages: What to install in the queue's own environment. Without any, it runs in the benchmark's.
        command: The worker command with default settings.
        defaults: What the default settings amount to.
        guarantee: The delivery guarantee.
        unfinished: Returns the number of jobs that the server holds as waiting, unacknowledged or failed.
        speed: Rough no-op jobs per second, for the first guess of a job count.
        naming: The arguments that tell several workers apart. `{number}` stands for the worker's number.
    """

    name: str
    title: str
    packages: tuple[str, ...]
    command: str
    defaults: str
    unfinished: Callable[[Redis], int]
    speed: int
    guarantee: str = AT_LEAST_ONCE
    naming: str = ""


@dataclass(frozen=True)
class Installation:
    """Where a queue's programs are, and the name of its application in `peers`."""

    version: str
    runtime: str
    python: str
    application: str
    environ: Mapping[str, str]


def _sizes(*keys: str) -> Callable[[Redis], int]:
    """Return a function that adds up the sizes of collections."""
    commands = {"list": "LLEN", "hash": "HLEN", "set": "SCARD", "zset": "ZCARD", "stream": "XLEN", "none": "EXISTS"}
    return lambda client: sum(client.execute_command(commands[client.type(key)], key) for key in keys)


def unfinished_jobs(queue: str) -> Callable[[Redis], int]:
    """Like `_sizes`, for a queue of echomq."""
    return _sizes(*(f"emq:{{{queue}}}:{key}" for key in ("pending", "lanes", "active", "schedule", "dead")))


_QUEUES = (
    Queue(
        "echomq",
        "echomq",
        packages=("--editable", f"{ROOT}[all,django]", *WORK_PACKAGES),  # The README installs `all`, with uvloop.
        command="echomq worker peers.own:app",
        defaults="Up to 10 task processes with 1 job each, a log line and a history record per job",
        unfinished=unfinished_jobs("default"),
        speed=15_000,
    ),
    Queue(
        "dramatiq",
        "Dramatiq",
        packages=("dramatiq[redis]", "hiredis", *WORK_PACKAGES),
        command="dramatiq peers.dramatiq",
        defaults="1 process per core, with 8 threads each",
        unfinished=_sizes("dramatiq:default.msgs", "dramatiq:default.XQ"),
        speed=2_500,
    ),
    Queue(
        "celery",
        "Celery",
        packages=("celery[redis]", "hiredis", *WORK_PACKAGES),
        command="celery --app peers.celery worker",
        defaults="1 child process per core",
        guarantee="Acknowledged before the task runs: a crash loses the running jobs",
        unfinished=_sizes("celery", "unacked"),
        speed=1_000,
        naming="--hostname {number}@bench",
    ),
    Queue(
        "cauli",
        "cauli",
        packages=("cauli", "cauli-worker", "hiredis"),
        command="cauli-worker --app peers.cauli:app",
        defaults="1 process with a Rust core, 64 threads, 256 jobs at a time, results",
        unfinished=_sizes("cauli:q:default", "cauli:dlq:default"),
        speed=20_000,
    ),
)
QUEUES = {queue.name: queue for queue in _QUEUES}


def install(queue: Queue, directory: Path) -> Installation:
    """Install a queue under `directory` unless it is already there.

    Raises:
        UnavailableError: The installation failed.
    """
    python = create_environment(directory / queue.name, [*queue.packages]) if queue.packages else sys.executable
    script = (
        "import importlib.metadata, platform, sys;"
        "print(importlib.metadata.version(sys.argv[1]), platform.python_version() + sys.abiflags)"
    )
    version, runtime = _output(python, "-c", script, queue.name).split()
    environ = {"PATH": f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}"}
    if queue.name == "cauli":  # It embeds Python, and would load the system's library instead of conda's.
        environ["LD_LIBRARY_PATH"] = str(Path(sys.base_prefix) / "lib")
    return Installation(
        version,
        f"Python {runtime}",
        python,
        "own" if queue.name == "echomq" else queue.name,
        environ,
    )


def create_environment(directory: Path, packages: list[str]) -> str:
    """Create a virtual environment with `packages` unless it has them, and return the path of its interpreter.

    Raises:
        UnavailableError: The installation failed.
    """
    python, record = directory / "bin" / "python", directory / "packages.txt"
    if not record.exists() or not set(packages) <= set(record.read_text().splitlines()):
        _output(sys.executable, "-m", "venv", str(directory))
        _output(str(python), "-m", "pip", "install", "--quiet", *packages)
        record.write_text("\n".join(packages))
    return str(python)


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except OSError as error:
        raise UnavailableError(str(error)) from error
    except subprocess.CalledProcessError as error:
        raise UnavailableError((error.stderr.strip() or str(error))[-300:]) from error
