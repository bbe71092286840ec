"""What is measured, what it is compared with, and its target.

To add a case, list it here, and give each application that runs it a function with the name in `work`.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from costs import values
from costs.values import DICTS, NOTHING, TEN_DICTS, Value

PEERS = ("dramatiq", "celery")
THREAD, PROCESS = "thread", "process"
BOTH = (THREAD, PROCESS)


@dataclass(frozen=True, eq=False)
class Case:
    """One kind of work on one input.

    Attributes:
        name: The name of its rows. Cases with the same name must do the same work.
        work: The function in `costs.apps` that declares the work.
        group: Cases of one group share a server, a producer and a worker, whose application has all of their tasks.
        value: The argument or the result.
        size: The number of steps, nodes, keys or the like.
        options: Further arguments for echomq's function.
        peers: The other queues that have the feature.
        reference: What the cost is divided by: another case, a fixed cost, or by default that of the best peer.
        target: The highest ratio that we aim for.
        executors: Each gets a row. An empty name stands for work that has no choice of executor.
        app: echomq's module in `costs.apps`.
        settings: The arguments of `EchoMQ`.
        workers: The number of worker commands.
        metric: `total` is the CPU time of producer, workers and server for one job of a backlog, or for one call.
            `server` is the server's part for jobs that arrive one by one. `commands` are those of one idle second.
        min_count: The fewest jobs or calls in a round.
    """

    name: str
    work: str
    group: str = "plain"
    value: Value = NOTHING
    size: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    peers: tuple[str, ...] = ()
    reference: "Case | float | None" = None
    target: float = 0.5
    executors: tuple[str, ...] = (THREAD,)
    app: str = "own"
    settings: Mapping[str, Any] = field(default_factory=dict)
    workers: int = 1
    metric: Literal["total", "server", "commands"] = "total"
    min_count: int = 10

    @property
    def task_name(self) -> str:
        """A short, unique name for its task."""
        return re.sub(r"\W+", "_", self.name)


EMPTY = Case("empty job", "empty", "empty", peers=PEERS, min_count=500)


def _feature(name: str, work: str, target: float = 2.5, **fields: Any) -> Case:
    """Compare with an empty job. A feature has an application to itself, so that no other feature adds to its cost."""
    return Case(name, work, **{"group": name, "reference": EMPTY, "target": target, **fields})


def _call(name: str, work: str, group: str, **fields: Any) -> Case:
    """Measure work that needs no worker command."""
    return Case(name, work, group, **{"executors": ("",), "app": "own_calls", "workers": 0, "min_count": 1, **fields})


def _plain_job(value: Value) -> Case:
    return Case(f"a plain job with {value.title}", "argument", "argument", value)


def _empty_jobs() -> Iterator[Case]:
    yield EMPTY
    yield replace(EMPTY, executors=(PROCESS,), peers=("celery",), target=0.25)
    steady = Case("server at 200 jobs a second", "steady", "steady", size=200, workers=4, metric="server")
    yield replace(steady, peers=("dramatiq",), target=1.2, executors=BOTH, min_count=200)


def _values() -> Iterator[Case]:
    tabular = (TEN_DICTS, values.TEN_TYPED_DICTS, DICTS, values.TYPED_DICTS, values.TEN_MODELS)
    alone = _call("pydantic's dump and two loads", "pydantic_alone", "pydantic", value=values.MODELS)
    for work in ("argument", "result"):
        for value in (*tabular, *values.SMALL_SHAPES, *values.LARGE_SHAPES, values.DATACLASSES):
            executors = (THREAD,) if value in values.SMALL_SHAPES else BOTH
            yield Case(f"{work}: {value.title}", work, work, value, peers=PEERS, executors=executors)
        name = f"{work}: {values.MODELS.title}"
        yield Case(name, work, work, values.MODELS, peers=PEERS, reference=alone, target=2, executors=BOTH)


def _interfaces() -> Iterator[Case]:
    for value in (TEN_DICTS, DICTS):
        yield Case(f"async: {value.title}", "asynchronous", "async", value, peers=("dramatiq",), executors=("",))
        yield Case(f"enqueue_many: {value.title}", "many", value=value, peers=PEERS)
    for value in (TEN_DICTS, DICTS):
        commit = Case(f"Django on commit: {value.title}", "on_commit", "django", value, app="own_django", peers=PEERS)
        yield commit
        outbox = replace(commit, peers=(), reference=commit, target=2.5)
        yield replace(outbox, name=f"Django outbox: {value.title}", group="outbox", options={"outbox": True})
        name = f"SQLAlchemy outbox: {value.title}"
        yield replace(outbox, name=name, work="sqlalchemy_outbox", group=name, app="own")
    for work, peer in (("eager", "celery"), ("drained", "dramatiq")):
        test = _call(f"test: {work} job", work, work, peers=(peer,), min_count=20)
        yield replace(test, reference=0.4, target=1)
        yield replace(test, name=f"test: {work} job with {DICTS.title}", value=DICTS, min_count=5)


def _job_options() -> Iterator[Case]:
    yield Case("delay", "delayed", peers=PEERS, min_count=300)
    yield Case("one retry", "retried", peers=PEERS, min_count=100)
    yield Case("timeout", "with_timeout", peers=PEERS, executors=BOTH)
    yield Case("priority", "with_priority", "priority", peers=("celery",))
    yield Case("hooks", "hooked", "hooks", peers=PEERS)
    yield Case("events", "empty", "events", peers=("celery",), settings={"events": True})
    yield _feature("tracing", "traced")
    yield _feature("tags", "tagged")
    yield _feature("dependency", "with_dependency")
    for lanes in (10, 1_000):
        yield _feature(f"{lanes:,} lanes", "in_lanes", size=lanes, group="lanes", min_count=1_000)
    for value in (TEN_DICTS, DICTS):
        plain = _plain_job(value)
        keys = {"encryption_keys": ["01" * 32, "hash:" + "02" * 32]}
        extra = replace(plain, reference=plain, target=1.5)
        yield replace(extra, name=f"encryption: {value.title}", group="encryption", settings=keys)
        yield replace(extra, name=f"unique: {value.title}", work="unique", group="unique", target=2.5)
        yield replace(extra, name=f"batch task: {value.title}", work="batched", group="batch", target=1)
        unrecorded = replace(plain, name=f"no history, {value.title}", group="no history", settings={"history": False})
        yield replace(extra, name=f"history: {value.title}", reference=unrecorded)


def _limits() -> Iterator[Case]:
    for keys, executors in ((50, BOTH), (1_000, (THREAD,))):
        for name, limit in (("limit", {"concurrency": 2}), ("ordered limit", {"ordered": True})):
            case = _feature(f"{name} with {keys:,} keys", "keyed", size=keys, options=limit, min_count=1_000)
            yield replace(case, executors=executors)
    yield _feature("queue's concurrency limit", "queue_limited", options={"concurrency": 5})
    yield _feature("queue's rate limit", "queue_limited", options={"rate": "100000/s burst 1000"})
    yield _feature("backlog limit", "queue_limited", options={"max_backlog": 1_000_000})


def _inside_jobs() -> Iterator[Case]:
    """A step may cost as much as an empty job. Cheaper operations are allowed one empty job for every ten."""
    inside = {"group": "inside", "min_count": 20}
    yield _feature("10 progress reports", "progress", 2, size=10, executors=BOTH, peers=("celery",), **inside)
    yield _feature("1,000 progress reports", "progress", 101, size=1_000, group="inside", min_count=2)
    yield _feature("10 progress reports, async", "async_progress", 2, size=10, **inside)
    yield _feature("5 steps", "steps", 6, size=5, executors=BOTH, **inside)
    yield _feature("5 steps, async", "async_steps", 6, size=5, **inside)
    yield _feature("100 steps", "steps", 101, size=100, group="inside")
    yield _feature("10 log lines", "logs", 2, size=10, **inside)
    for size in (10, 1_000):
        yield _feature(f"output of {size:,} chunks", "output", 2.5 + size / 10, size=size, group="inside")
        yield _feature(f"ctx.iterate over {size:,} items", "iterate", 2.5 + size / 10, size=size, group="inside")
    yield _feature("wait for a signal", "signalled", 3, **inside)


def _workflows() -> Iterator[Case]:
    for work, size in (("chain", 3), ("chain", 50), ("chord", 3), ("chord", 200)):
        yield Case(f"{work} of {size} jobs", f"in_{work}", work, size=size, peers=PEERS, min_count=300 // size)


def _operations() -> Iterator[Case]:
    """Each is measured on 100 small jobs, and compared with that on large jobs and on many."""
    views = (
        ("handle.status()", "status", {}),
        ("inspector.jobs()", "search", {"query": "queue:default state:pending"}),
        ("search by tag", "search", {"query": "tag:order:7"}),
        ("CLI: job list", "command", {"line": "job list default pending"}),
        ("CLI: job list of dead jobs", "command", {"line": "job list failing dead"}),
        ("CLI: queue list", "command", {"line": "queue list", "shows": "failing"}),
        ("dashboard: overview", "page", {"path": "/", "shows": "failing"}),
        ("dashboard: pending jobs", "page", {"path": "/queues/default?state=pending"}),
        ("dashboard: dead jobs", "page", {"path": "/queues/failing?state=dead"}),
    )
    for name, work, options in views:
        small = _call(f"{name}, 100 small jobs", work, "small jobs", value=TEN_DICTS, size=100, options=options)
        grown = replace(small, reference=small, target=1.5)
        yield replace(grown, name=f"{name}, 20,000 small jobs", group="many jobs", size=20_000)
        if work != "search":  # A search returns whole arguments.
            yield replace(grown, name=f"{name}, 100 jobs of 230 kB", group="large jobs", value=values.LISTED_DICTS)
    for value in (TEN_DICTS, DICTS):
        per_job = {"value": value, "reference": _plain_job(value), "target": 1, "min_count": 50}
        yield _call(f"search by argument, per job: {value.title}", "scan", "bulk", **per_job)
        yield _call(f"bulk cancel, per job: {value.title}", "bulk_cancel", "bulk", **per_job)
    yield _call("app.schedule()", "add_schedule", "bulk", reference=EMPTY, target=2.5)


def _idle_workers() -> Iterator[Case]:
    bare = Case("idle worker with one task", "idle", "idle", metric="commands", executors=(PROCESS,))
    for kind in ("schedules", "tasks"):
        name = f"idle worker with 100 {kind}"
        yield replace(bare, name=name, group=name, options={kind: 100}, reference=bare, target=1.2)


CASES = [
    *_empty_jobs(),
    *_values(),
    *_interfaces(),
    *_job_options(),
    *_limits(),
    *_inside_jobs(),
    *_workflows(),
    *_operations(),
    *_idle_workers(),
]
BY_NAME = {each.name: each for case in CASES for each in (case, case.reference) if isinstance(each, Case)}
