"""The scenarios of the comparison, and the configurations that take part in each."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from comparison.queues import QUEUES

PAYLOAD_BYTES = 64
LARGE_PAYLOAD_BYTES = 10_000
RECOMMENDED_SERVER = ("--hash-max-listpack-value", "1024")
BACKLOGS = (1_000, 100_000, 5_000_000)
# The queues that most users come from, and the two fastest.
SHORT_LIST = ("echomq", "celery", "dramatiq", "cauli", "mayu")


@dataclass(frozen=True)
class Setup:
    """One row of a scenario.

    Attributes:
        queue: A key of `QUEUES`.
        task: `sync`, `async`, `process`, `io`, `result` or `steady`.
        settings: `default` or `tuned`.
        server: `plain`, `module` (has the native module), `recommended` (has `RECOMMENDED_SERVER`) or `distant`
            (behind a proxy that adds latency).
        waiting: The number of waiting jobs to maintain, in the `backlog` scenario.
        lanes: The number of lanes to spread the jobs over.
        workers: The number of workers.
    """

    queue: str
    task: str = "sync"
    settings: str = "default"
    server: str = "plain"
    waiting: int = 0
    lanes: int = 0
    workers: int = 1


@dataclass(frozen=True)
class Scenario:
    """Configurations that are measured in the same way.

    Attributes:
        title: The heading of the chart.
        method: Selects the method `Bench._measure_<method>`, which measures one configuration.
        setups: The configurations.
        max_speed: A rough upper bound of jobs per second, for the first guess of a job count.
        max_jobs: The largest job count.
        payload_bytes: The size of the task's only argument.
        rounds: The default number of rounds. If it is 1, more would add nothing and `--rounds` does not apply.
        rate: The jobs per second that arrive in the steady state.
        queues: The number of queues that the jobs are spread over. Each worker serves all of them.
        is_production: Whether the server has an append-only file, a replica and a full job history.
        returns_value: Whether the task of the steady state returns a value, which echomq stores by default.
        raises: Whether that task raises an exception. Each job has one attempt, which schedules a retry.
        round_trip_ms: The latency between workers and a `distant` server.
    """

    title: str
    method: str
    setups: tuple[Setup, ...]
    max_speed: int = 1_000_000
    max_jobs: int = 1_000_000
    payload_bytes: int = PAYLOAD_BYTES
    rounds: int = 3
    rate: int = 200
    queues: int = 1
    is_production: bool = False
    returns_value: bool = False
    raises: bool = False
    round_trip_ms: int = 1


def _each(task: str, *settings: str, among: Iterable[str] = QUEUES) -> tuple[Setup, ...]:
    """Return a configuration for each queue that supports a kind of task."""
    return tuple(Setup(name, task, kind) for kind in settings for name in among if task in QUEUES[name].tuning)


def _async_or_sync(settings: str, among: Iterable[str] = QUEUES) -> tuple[Setup, ...]:
    """Return a configuration for each queue, with an async task if it supports them."""
    return tuple(Setup(name, "async" if "async" in QUEUES[name].tuning else "sync", settings) for name in among)


def _module(task: str) -> Setup:
    return Setup("echomq", task, "tuned", "module")


def _on(server: str, setups: Iterable[Setup]) -> tuple[Setup, ...]:
    return tuple(replace(setup, server=server) for setup in setups)


def _steady(workers: int) -> tuple[Setup, ...]:
    return tuple(Setup(name, "steady", workers=workers) for name in ("echomq", "celery", "dramatiq", "cauli"))


_STEADY = _steady(4)[0]
_JOB_QUEUES = [name for name in QUEUES if name != "bare"]
_MEMORY_SETUPS = _async_or_sync("default", _JOB_QUEUES)

SCENARIOS = {
    "steady-200": Scenario(
        "200 jobs per second, 4 workers",
        "steady",
        (replace(_STEADY, server="module"), replace(_STEADY, lanes=100), *_steady(4)),
        rounds=5,
    ),
    "steady-1000": Scenario("1,000 jobs per second, 4 workers", "steady", _steady(4), rate=1000),
    "steady-16": Scenario("200 jobs per second, 16 workers", "steady", _steady(16)),
    "steady-queues": Scenario("200 jobs per second, 4 workers, 5 queues", "steady", _steady(4), queues=5),
    "steady-result": Scenario(
        "200 jobs per second, 4 workers, with a return value", "steady", _steady(4), returns_value=True
    ),
    "steady-network": Scenario(
        "200 jobs per second, 4 workers, 2 ms of round trip", "steady", _on("distant", _steady(4)), round_trip_ms=2
    ),
    "steady-failure": Scenario(
        "200 failing attempts per second, 4 workers",
        "steady",
        (_STEADY, replace(_STEADY, queue="dramatiq")),
        raises=True,
    ),
    "capacity": Scenario(
        "Cost per job",
        "steady",
        (_STEADY, replace(_STEADY, lanes=100), replace(_STEADY, lanes=100, server="module")),
        is_production=True,
    ),
    "idle": Scenario("Idle workers", "idle", (_STEADY, *_steady(16)), rounds=1),
    "defaults": Scenario("Sync tasks, default settings", "drain", _each("sync", "default", among=_JOB_QUEUES)),
    "sync": Scenario("Sync tasks, tuned", "drain", (_module("sync"), *_each("sync", "tuned"))),
    "async": Scenario("Async tasks, tuned", "drain", (_module("async"), *_each("async", "tuned"))),
    "lanes": Scenario(
        "Results and 1,000 lanes", "drain", (Setup("echomq", "result", lanes=1000), Setup("dramatiq")), 12_000
    ),
    "latency": Scenario("Idle latency", "latency", (Setup("echomq"), _module("async"), *_async_or_sync("tuned"))),
    "memory": Scenario("Server memory", "memory", (*_MEMORY_SETUPS, *_on("recommended", _MEMORY_SETUPS)), rounds=1),
    "async-defaults": Scenario("Async tasks, default settings", "drain", _each("async", "default")),
    "process": Scenario("Tasks in child processes", "drain", _each("process", "default", "tuned"), 10_000),
    "io": Scenario("Tasks that wait for 10 ms", "drain", _each("io", "default", "tuned"), 15_000),
    "payload": Scenario(
        "10 kB payloads",
        "drain",
        _each("sync", "tuned", among=SHORT_LIST),
        max_speed=20_000,
        max_jobs=30_000,
        payload_bytes=LARGE_PAYLOAD_BYTES,
    ),
    "network": Scenario(
        "1 ms of network round trip", "drain", _on("distant", _each("sync", "default", "tuned", among=SHORT_LIST))
    ),
    "enqueue": Scenario("Enqueueing", "enqueue", (_module("async"), *_async_or_sync("tuned"))),
    "backlog": Scenario("Large backlogs", "backlog", tuple(Setup("echomq", waiting=size) for size in BACKLOGS)),
}
# The scenarios of a group alternate within each round, so that they can be compared with each other.
GROUPS = {
    "steady": ("steady-200", "steady-16", "steady-1000", "steady-queues", "steady-result", "steady-network", "idle"),
    "targets": ("defaults", "sync", "async", "lanes", "latency", "memory"),
}
