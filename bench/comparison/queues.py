"""The compared queues: how to install and start each, what it guarantees, and how to see that it has finished."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from redis import Redis

AT_LEAST_ONCE = "At least once"
AT_MOST_ONCE = "At most once: a crash loses the running jobs"


class UnavailableError(Exception):
    """A queue could not be installed."""


@dataclass(frozen=True)
class Queue:
    """A job queue.

    Attributes:
        name: The name in `--queues`, and of the application in `peers`.
        title: The name in the documentation.
        packages: What to install. The first package's version is reported.
        command: The worker command with default settings.
        tuning: The arguments that tune the worker, by kind of task. Of several candidates, the fastest is used.
        defaults: What the default settings amount to.
        tuned_application: How the application module differs when tuned.
        guarantee: The delivery guarantee. No tuning changes it.
        unfinished: Returns the number of jobs that the server holds as waiting, unacknowledged or failed.
        speed: Rough jobs per second with default and with tuned settings, for the first guess of a job count.
        pythons: The interpreters to look for, if the queue needs another one than the benchmark's.
        tuned_environ: Environment variables that tune the worker.
        steady: The arguments that make a worker a single process, in the steady state. `{number}` stands for the
            worker's number and `{queues}` for the queues to serve.
    """

    name: str
    title: str
    packages: str
    command: str
    tuning: Mapping[str, list[str]]
    defaults: str
    unfinished: Callable[[Redis], int]
    speed: tuple[int, int]
    tuned_application: str = ""
    guarantee: str = AT_LEAST_ONCE
    pythons: tuple[str, ...] = ()
    tuned_environ: Mapping[str, str] = field(default_factory=dict)
    steady: str = ""


@dataclass(frozen=True)
class Installation:
    """Where a queue's programs are, and how to run its producer."""

    version: str
    runtime: str
    producer: tuple[str, ...]
    environ: Mapping[str, str]


def _sizes(*keys: str) -> Callable[[Redis], int]:
    """Return a function that adds up the sizes of collections."""
    commands = {"list": "LLEN", "hash": "HLEN", "set": "SCARD", "zset": "ZCARD", "stream": "XLEN", "none": "EXISTS"}
    return lambda client: sum(client.execute_command(commands[client.type(key)], key) for key in keys)


def unfinished_jobs(queue: str) -> Callable[[Redis], int]:
    """Like `_sizes`, for a queue of echomq."""
    return _sizes(*(f"emq:{{{queue}}}:{key}" for key in ("pending", "lanes", "active", "schedule", "dead")))


def _unacknowledged_entries(stream: str) -> Callable[[Redis], int]:
    """Like `_sizes`, for a stream that keeps its entries after they are acknowledged."""
    return lambda client: sum(group["pending"] + group["lag"] for group in client.xinfo_groups(stream))


_CELERY_QUIET = "--prefetch-multiplier 0 --without-gossip --without-mingle --without-heartbeat"
_CAULI_SMALL = "--procs 1 --batch 64 --io-concurrency 128"
_CAULI_MEDIUM = "--procs 1 --batch 256 --ack-batch 256 --io-concurrency 512"
_CAULI_LARGE = "--procs 1 --batch 1000 --ack-batch 1000 --io-concurrency 4000"

_QUEUES = (
    Queue(
        "echomq",
        "echomq",
        packages="",
        command="echomq worker peers.own:app",
        tuning={
            "sync": [f"--no-log-completed --concurrency {slots}" for slots in (10, 1000)],
            "async": [f"--no-log-completed --concurrency {slots}" for slots in (1000, 200)],
            "io": ["--no-log-completed --concurrency 200"],
            "process": [f"--no-log-completed --concurrency {slots}" for slots in (10, 200)],
        },
        defaults="1 process, 10 jobs at a time, a log line and a history record per job",
        unfinished=unfinished_jobs("default"),
        speed=(20_000, 60_000),
    ),
    Queue(
        "celery",
        "Celery",
        packages="celery[redis] hiredis",
        command="celery --app peers.celery worker",
        tuning={
            "sync": [f"--pool solo {_CELERY_QUIET}"],
            "io": [f"--pool threads --concurrency 200 {_CELERY_QUIET}"],
            "process": [_CELERY_QUIET],
        },
        defaults="1 child process per core",
        guarantee="Acknowledged before the task runs: a crash loses the running jobs",
        unfinished=_sizes("celery", "unacked"),
        speed=(1_000, 1_500),
        steady="--pool threads --concurrency 10 --hostname {number}@bench",
    ),
    Queue(
        "rq",
        "RQ",
        packages="rq hiredis",
        command="rq worker",
        tuning={"sync": ["--worker-class rq.worker.SimpleWorker --quiet"]},
        defaults="1 job at a time, each in a new process, log lines, results",
        tuned_application="no results",
        guarantee="A crash marks the running job as failed, and it is not retried by default",
        unfinished=_sizes("rq:queue:default", "rq:queue:default:intermediate", "rq:wip:default", "rq:failed:default"),
        speed=(50, 500),
    ),
    Queue(
        "dramatiq",
        "Dramatiq",
        packages="dramatiq[redis] hiredis",
        command="dramatiq peers.dramatiq",
        tuning={
            "sync": [f"--processes 1 --threads {threads}" for threads in (1, 32)],
            "io": ["--processes 1 --threads 200"],
        },
        defaults="1 process per core, with 8 threads each",
        tuned_application="no middleware, so no retries or time limits",
        tuned_environ={"dramatiq_queue_prefetch": "1000"},
        unfinished=_sizes("dramatiq:default.msgs", "dramatiq:default.XQ"),
        speed=(2_500, 6_000),
        steady="--processes 1",
    ),
    Queue(
        "huey",
        "Huey",
        packages="huey redis hiredis",
        command="huey_consumer peers.huey.huey",
        tuning={"sync": [f"--workers {threads} --quiet --no-periodic" for threads in (1, 4)]},
        defaults="1 thread, log lines",
        tuned_application="no results",
        guarantee=AT_MOST_ONCE,
        unfinished=_sizes("huey.redis.bench"),
        speed=(4_000, 8_000),
    ),
    Queue(
        "taskiq",
        "Taskiq",
        packages="taskiq taskiq-redis hiredis uvloop",
        command="taskiq worker peers.taskiq:broker",
        tuning={task: ["--workers 1 --max-prefetch 100 --no-parse --log-level WARNING"] for task in ("sync", "async")},
        defaults="2 processes, 100 jobs at a time each, a log line per job",
        tuned_application="a pool of 50 connections",
        guarantee=f"{AT_LEAST_ONCE}, with the stream broker",
        unfinished=_unacknowledged_entries("taskiq"),
        speed=(3_000, 5_000),
    ),
    Queue(
        "saq",
        "SAQ",
        packages="saq[redis,hiredis] uvloop typing-extensions",  # SAQ does not declare the last one.
        command="saq peers.saq.settings",
        tuning={"async": [""]},
        defaults="1 process, 10 jobs at a time, results",
        tuned_application="100 jobs at a time, uvloop, no results or timeouts",
        guarantee="A crash aborts the running jobs, and they are not retried by default",
        unfinished=_sizes("saq:default:incomplete", "saq:default:active"),
        speed=(1_500, 2_000),
    ),
    Queue(
        "arq",
        "arq",
        packages="arq hiredis uvloop",
        command="arq peers.arq.settings",
        tuning={"async": [""]},
        defaults="1 process, 10 jobs at a time, polls every 0.5 s, log lines, results",
        tuned_application="100 jobs at a time, polls every 1 ms, uvloop, no log lines or results",
        unfinished=_sizes("arq:queue"),
        speed=(300, 1_200),
    ),
    Queue(
        "streaq",
        "streaQ",
        packages="streaq hiredis uvloop",
        command="streaq run peers.streaq:worker",
        tuning={"sync": [""], "async": [""]},
        defaults="1 process, 16 jobs at a time, log lines, results",
        tuned_application="100 jobs at a time, uvloop, no log lines or results",
        unfinished=_sizes("streaq:default:queues:normal"),
        speed=(1_200, 2_500),
    ),
    Queue(
        "blitzq",
        "BlitzQ",
        packages="blitzq hiredis uvloop",
        command="blitzq worker peers.blitzq:queue",
        tuning={
            "sync": [f"--concurrency {slots} --threads 4 --no-warn-cpu-bound" for slots in (200, 1000)],
            "async": ["--concurrency 200", "--concurrency 1000 --batch-size 500"],
        },
        defaults="1 process, 100 jobs at a time, results",
        tuned_application="uvloop, no results",
        unfinished=_sizes("blitzq:s:default", "blitzq:dlq"),
        speed=(6_000, 20_000),
        pythons=("python3.13", "python3.12"),
    ),
    Queue(
        "cauli",
        "cauli",
        packages="cauli cauli-worker hiredis",
        command="cauli-worker --app peers.cauli:app",
        tuning={
            "sync": [
                f"{_CAULI_MEDIUM} --io-threads 4",
                f"{_CAULI_LARGE} --io-threads 1",
                f"{_CAULI_LARGE} --io-threads 64",
            ],
            "async": [_CAULI_SMALL, _CAULI_MEDIUM, _CAULI_LARGE],
            "io": [f"{_CAULI_MEDIUM} --io-threads 200"],
            "process": [f"{_CAULI_MEDIUM} --cpu-prefetch 64 --cpu-max-tasks-per-child 0"],
        },
        defaults="1 process with a Rust core, 64 threads, 256 jobs at a time, results",
        tuned_application="no results",
        unfinished=_sizes("cauli:q:default", "cauli:dlq:default"),
        speed=(20_000, 50_000),
        steady="--queues {queues}",
    ),
    Queue(
        "mayu",
        "mayu",
        packages="mayu",
        command="mayu worker peers.mayu:app",
        tuning={
            "sync": ["--threads 2 --prefetch-multiplier 500", "--threads 32 --prefetch-multiplier 8"],
            "async": ["--threads 2 --prefetch-multiplier 500", "--threads 32 --prefetch-multiplier 8"],
            "io": ["--threads 200"],
        },
        defaults="1 process with a Rust core, 1 thread per core, no GIL",
        unfinished=_sizes("mayu:{default}:stream", "mayu:{default}:dead"),
        speed=(8_000, 40_000),
        pythons=("python3.14t",),
    ),
    Queue(
        "bullmq",
        "BullMQ",
        packages="bullmq ioredis",
        command="node peers/bullmq.js work",
        tuning={"async": [""]},
        defaults="1 Node.js process, 1 job at a time, keeps finished jobs",
        tuned_application="100 jobs at a time, removes finished jobs",
        unfinished=_sizes("bull:bench:wait", "bull:bench:active", "bull:bench:failed"),
        speed=(4_000, 12_000),
    ),
    Queue(
        "bare",
        "bare list",
        packages="",
        command="python -m peers.bare",
        tuning={"sync": [""]},
        defaults="Not a job queue: `RPUSH` and `BLMPOP` on one socket, to show the limits of the machine",
        guarantee=AT_MOST_ONCE,
        unfinished=_sizes("bare"),
        speed=(500_000, 500_000),
    ),
)
QUEUES = {queue.name: queue for queue in _QUEUES}


def install(queue: Queue, directory: Path) -> Installation:
    """Install a queue under `directory` unless it is already there.

    Raises:
        UnavailableError: The installation failed, or the queue needs an interpreter that is not on the PATH.
    """
    if queue.name == "bullmq":
        return _install_node(queue, directory / "node")
    python = sys.executable
    if queue.packages:
        base = next(filter(None, map(shutil.which, queue.pythons)), None) if queue.pythons else python
        if base is None and not (directory / queue.name).exists():
            raise UnavailableError(f"needs {' or '.join(queue.pythons)} on the PATH")
        python = create_environment(directory / queue.name, queue.packages.split(), python=base or python)
    script = (
        "import importlib.metadata, platform, sys;"
        "print(importlib.metadata.version(sys.argv[1]), platform.python_version() + sys.abiflags)"
    )
    version, runtime = _output(python, "-c", script, queue.name if queue.packages else "echomq").split()
    return Installation(
        version,
        f"Python {runtime}",
        (python, "-m", "peers.producer", "own" if queue.name == "echomq" else queue.name),
        {"PATH": f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}"},
    )


def create_environment(directory: Path, packages: list[str], *, python: str = sys.executable) -> str:
    """Create a virtual environment with `packages` unless it exists, and return the path of its interpreter.

    Raises:
        UnavailableError: The installation failed.
    """
    interpreter = directory / "bin" / "python"
    if not interpreter.exists():
        try:
            _output(python, "-m", "venv", str(directory))
            _output(str(interpreter), "-m", "pip", "install", "--quiet", *packages)
        except UnavailableError:
            shutil.rmtree(directory, ignore_errors=True)
            raise
    return str(interpreter)


def _install_node(queue: Queue, directory: Path) -> Installation:
    modules = directory / "node_modules"
    if not (modules / queue.name).exists():
        directory.mkdir(parents=True, exist_ok=True)
        _output("npm", "install", "--silent", "--prefix", str(directory), *queue.packages.split())
    return Installation(
        json.loads((modules / queue.name / "package.json").read_text())["version"],
        f"Node.js {_output('node', '--version').strip().removeprefix('v')}",
        ("node", f"peers/{queue.name}.js"),
        {"NODE_PATH": str(modules)},
    )


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except OSError as error:
        raise UnavailableError(str(error)) from error
    except subprocess.CalledProcessError as error:
        raise UnavailableError((error.stderr.strip() or str(error))[-300:]) from error
