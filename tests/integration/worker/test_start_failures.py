"""A job that cannot begin, whatever it raises, ends as an attempt of its own: those of the same claim run."""

import asyncio
import contextlib
import dataclasses
import threading
from collections import Counter
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.protocol.ids import JobId
from echomq.protocol.records import Failed, Finished, Gone, NewJob, Waiting
from echomq.tasks import Backoff, Context, Middleware, Task
from echomq.worker import Worker
from echomq.worker.execution import thread_pool
from tests.support.workers import eventually, fast_options, running_worker

BAD = 13
GOOD = range(5)


class Panic(BaseException):
    """What an extension in another language raises."""


class Weapon:
    """What arguments raise when they are read, once it is armed."""

    def __init__(self) -> None:
        self.kind: type[BaseException] | None = None

    def fire(self, number: int) -> None:
        if self.kind is not None and number == BAD:
            raise self.kind("armed")


WEAPON = Weapon()


@dataclasses.dataclass
class Checked:
    number: int

    def __post_init__(self) -> None:
        WEAPON.fire(self.number)


@pytest.fixture(autouse=True)
def _disarmed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WEAPON, "kind", None)


@pytest.fixture
def worker(app: EchoMQ, queue: str) -> Worker:
    options = fast_options(concurrency=8, lease=5, cancel_timeout=0.5, max_attempts=2, backoff=Backoff.fixed(0.05))
    return Worker(app, queue, options=options)


def checking(app: EchoMQ, runs: Counter[int], *, fails_first: bool) -> Task[..., Any]:
    """Declare a task whose argument has a check of its own."""

    @app.task(max_attempts=2, backoff=0.05, result_ttl=60)
    async def check(ctx: Context, it: Checked) -> None:
        runs[it.number] += 1
        if fails_first and ctx.attempt == 1:
            raise ValueError("the first time")

    return check


def upgraded(app: EchoMQ, runs: Counter[int], *, fails_first: bool) -> Task[..., Any]:
    """Declare a task whose payloads are upgraded."""

    @app.task(version=2, max_attempts=2, backoff=0.05, result_ttl=60)
    async def upgrade(ctx: Context, number: int) -> None:
        runs[number] += 1
        if fails_first and ctx.attempt == 1:
            raise ValueError("the first time")

    @upgrade.upgrade(from_version=1)
    def from_1(arguments: dict[str, Any]) -> dict[str, Any]:
        WEAPON.fire(arguments["number"])
        return arguments

    return upgrade


def payload(task: Task[..., Any], number: int) -> bytes:
    if task.name == "upgrade":
        return b'{"task":"upgrade","v":1,"args":{"number":%d}}' % number
    return b'{"task":"check","args":{"it":{"number":%d}}}' % number


async def enqueued(app: EchoMQ, queue: str, payloads: list[bytes]) -> list[JobId]:
    jobs = app.jobs(queue)
    made = [NewJob(await jobs.mint(), each) for each in payloads]
    await jobs.enqueue_many(made)
    return [each.job_id for each in made]


async def ended(app: EchoMQ, queue: str, job: JobId) -> Finished | Failed | Gone:
    seen: list[Finished | Failed | Waiting | Gone] = []

    async def has_ended() -> bool:
        seen.append(await app.jobs(queue).get_result(job))
        return not isinstance(seen[-1], Waiting)

    await eventually(has_ended)
    assert not isinstance(seen[-1], Waiting)
    return seen[-1]


@pytest.mark.parametrize("kind", [Panic, SystemExit, asyncio.CancelledError, GeneratorExit])
@pytest.mark.parametrize("declared", [checking, upgraded])
@pytest.mark.parametrize("again", [False, True], ids=["first", "again"])
async def test_what_raises_when_arguments_are_read_fails_that_attempt_and_no_other(
    app: EchoMQ, queue: str, worker: Worker, kind: type[BaseException], declared: Any, again: bool
) -> None:
    runs: Counter[int] = Counter()
    task = declared(app, runs, fails_first=again)
    if not again:
        WEAPON.kind = kind
    bad, *good = await enqueued(app, queue, [payload(task, number) for number in (BAD, *GOOD)])
    async with running_worker(worker):
        if again:
            await eventually(lambda: _all_ran(runs))
            WEAPON.kind = kind
        for job in good:
            assert isinstance(await ended(app, queue, job), Finished)
        end = await ended(app, queue, bad)
        await eventually(lambda: _idle(worker))
    assert isinstance(end, Failed)
    assert kind.__name__ in end.error
    assert [runs[number] for number in GOOD] == [1 + again] * len(GOOD)


async def _all_ran(runs: Counter[int]) -> bool:
    return len(runs) == len(GOOD) + 1


async def _idle(worker: Worker) -> bool:
    return worker.running == 0


class Threads:
    """Whether the system starts threads for jobs, and how many it has refused to start."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.allowed = 10**9
        self.refused = 0
        self._start = threading.Thread.start
        patch.setattr(threading.Thread, "start", lambda thread: self._started(thread))  # noqa: PLW0108 - a method would be bound to self

    def _started(self, thread: threading.Thread) -> None:
        if thread.name.startswith("echomq-job"):
            if self.allowed <= 0:
                self.refused += 1
                raise RuntimeError("can't start new thread")
            self.allowed -= 1
        self._start(thread)


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> Threads:
    monkeypatch.setattr(thread_pool, "_RETRY_DELAY_S", 0.01)
    return Threads(monkeypatch)


class Swallowing(Middleware):
    """Makes little of errors."""

    def around(self, ctx: Context) -> contextlib.AbstractContextManager[None]:
        return contextlib.suppress(Exception)


@pytest.mark.parametrize("hooked", [False, True])
@pytest.mark.parametrize("allowed", [0, 1], ids=["none", "one"])
async def test_jobs_for_which_no_thread_can_be_started_run_once_later_and_lose_no_attempt(
    app: EchoMQ, queue: str, worker: Worker, threads: Threads, allowed: int, hooked: bool
) -> None:
    runs: Counter[int] = Counter()
    let_go = threading.Event()

    @app.task(max_attempts=1, result_ttl=60)
    def plain(number: int) -> None:
        runs[number] += 1
        let_go.wait(60)

    if hooked:
        app.add_middleware(Swallowing())
    threads.allowed = allowed
    jobs = await enqueued(app, queue, [plain.message(number).payload() for number in GOOD])
    async with running_worker(worker):
        await eventually(lambda: _refused(threads, 3))
        threads.allowed = 10**9
        let_go.set()
        for job in jobs:
            assert isinstance(await ended(app, queue, job), Finished)
    assert runs == Counter(GOOD)


async def _refused(threads: Threads, times: int) -> bool:
    return threads.refused >= times
