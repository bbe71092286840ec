"""A cancellation or a shutdown raises in the thread of an `interruptible` task, and harms nothing else."""

import asyncio
import itertools
import logging
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from loguru import logger

from echomq import BatchItem, Context, EchoMQ, JobCancelledError, JobFailedError, JobTimeoutError, Middleware, Worker
from echomq.errors import InvalidTaskError
from tests.integration.engine.worker.test_thread_timeouts import BOUNDARIES, PACKAGE, WAITS, do_nothing
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, until, wait_for_counts

PATIENT = fast_options(shutdown_timeout=0, cancel_timeout=WAIT_TIMEOUT_S, lease=3600)


def spin(started: threading.Event) -> None:
    started.set()
    while True:
        time.sleep(0.001)


@pytest.fixture
def frequent_switches() -> Iterator[None]:
    """The exception arrives where the thread has lost the GIL, so make that happen everywhere."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(0.0002)
    yield
    sys.setswitchinterval(interval)


async def test_cancelled_task_stops_and_cleans_up(app: EchoMQ, queue: str) -> None:
    sent, cleanups, is_sending = list[int](), list[str | None](), threading.Event()

    @app.task(queue=queue, interruptible=True)
    def send_mails(ctx: Context) -> None:
        try:
            for number in range(200):
                with suppress(Exception):
                    if number == 5:
                        spin(is_sending)
                    sent.append(number)
        finally:
            cleanups.append(ctx.cancelled)

    job = await send_mails.aenqueue()
    async with running_worker(Worker(app, queue, options=PATIENT)):
        await until(is_sending.is_set)
        await job.acancel("wrong list")
        with pytest.raises(JobCancelledError):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert (len(sent), cleanups) == (5, ["cancelled: wrong list"])


@pytest.mark.parametrize("ending", [None, OSError(), "half of the work"])
async def test_task_that_catches_the_exception_is_still_interrupted(
    app: EchoMQ, queue: str, ending: str | OSError | None
) -> None:
    started = threading.Event()

    @app.task(queue=queue, interruptible=True, retry_on=())
    def work() -> str | None:
        with suppress(asyncio.CancelledError):
            spin(started)
        if isinstance(ending, OSError):
            raise ending
        return ending

    job = await work.aenqueue()
    async with running_worker(Worker(app, queue, options=PATIENT)):
        await until(started.is_set)
    assert (await job.astatus()).state == "pending"


@pytest.mark.parametrize("in_step", [False, True])
async def test_partial_result_at_a_shutdown_is_discarded(app: EchoMQ, queue: str, in_step: bool) -> None:
    started = threading.Event()

    def copy_rows(ctx: Context) -> str:
        started.set()
        while ctx.attempt == 1:
            if ctx.cancelled:
                return "some"
            time.sleep(0.001)
        return "all"

    @app.task(queue=queue)
    def work(ctx: Context) -> str:
        return ctx.step("copy", copy_rows, ctx) if in_step else copy_rows(ctx)

    job = await work.aenqueue()
    async with running_worker(Worker(app, queue, options=PATIENT)):
        await until(started.is_set)
    async with running_worker(Worker(app, queue, options=PATIENT)):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == "all"


async def test_timeout_of_a_step_ends_a_job_with_one_attempt(app: EchoMQ, queue: str) -> None:
    attempts = []

    @app.task(queue=queue, max_attempts=1, timeout=0.5, hard_timeout=3600)
    async def work(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        await ctx.astep("slow", asyncio.sleep, 3600 if ctx.attempt == 1 else 0)

    job = await work.aenqueue()
    async with running_worker(Worker(app, queue, options=PATIENT)):
        await wait_for_counts(app.ajobs(queue), dead=1)
        assert attempts == [1]
        await app.ajobs(queue).reprocess(job.job_id)
        await job.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("wait", WAITS)
async def test_shutdown_ends_a_wait_inside_echomq(app: EchoMQ, queue: str, wait: str) -> None:
    unserved, started = app.task(name="unserved", queue=f"{queue}-unserved")(do_nothing), threading.Event()

    @app.task(queue=queue, interruptible=True)
    def waiting() -> None:
        started.set()
        WAITS[wait](app, unserved)

    job, options = await waiting.aenqueue(), fast_options(shutdown_timeout=0.1, cancel_timeout=WAIT_TIMEOUT_S)
    async with running_worker(Worker(app, queue, options=options)) as run:
        await until(started.is_set)
    assert run.result().released == (job.job_id,)


@pytest.mark.parametrize("fails", [False, True], ids=["shutdown", "exception"])
async def test_batch_with_one_attempt_does_not_start_twice(app: EchoMQ, queue: str, fails: bool) -> None:
    started = threading.Event()

    @app.batch_task(queue=queue, max_size=2, max_wait=WAIT_TIMEOUT_S, interruptible=True, max_attempts=1)
    def store(items: list[BatchItem[int, None]]) -> None:
        if fails:
            raise OSError
        spin(started)

    jobs = await store.aenqueue_many([(1,), (2,)])
    async with running_worker(worker := Worker(app, queue, options=PATIENT)):
        await until(lambda: started.is_set() or worker.stats.dead)
    for job in jobs:
        with pytest.raises(JobFailedError, match="OSError" if fails else "interrupted"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
        assert (await job.astatus()).attempts == 1


async def test_only_a_thread_can_decline_interruptions(app: EchoMQ) -> None:
    with pytest.raises(InvalidTaskError, match="interruptible"):
        app.task(executor="process", interruptible=False)(do_nothing)


async def test_traceback_does_not_keep_the_lock_of_a_generator(app: EchoMQ, queue: str) -> None:
    lock, errors = threading.Lock(), list[BaseException]()

    @contextmanager
    def locked() -> Iterator[None]:
        with lock:
            yield

    @app.task(queue=queue, timeout=0.05, hard_timeout=3600, max_attempts=1)
    def work() -> None:
        manager = locked()
        manager.__enter__()  # As if the exception had landed before the block began.
        locals()  # An error tracker makes such a copy.
        spin(threading.Event())

    class Tracker(Middleware):
        def on_failure(self, ctx: Context, error: BaseException) -> None:
            errors.append(error)

    app.add_middleware(Tracker())
    await work.aenqueue()
    async with running_worker(Worker(app, queue, options=PATIENT)):
        await until(lambda: errors)
    assert isinstance(errors[0], JobTimeoutError)
    assert not lock.locked()


@pytest.mark.slow
@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("count", [200, pytest.param(2_000, marks=pytest.mark.extended)])
async def test_timeouts_do_not_deadlock_loguru(
    app: EchoMQ, queue: str, count: int, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "echomq")
    sink = logger.add(lambda _: time.sleep(0.001), level="TRACE")  # The default handler ignores that level.

    @app.task(queue=queue, timeout=0.05, hard_timeout=3600, max_attempts=1, executor="thread")
    def chatter() -> None:
        while True:
            logger.trace("still working")
            time.sleep(0.005)

    class Tracker(Middleware):
        def on_failure(self, ctx: Context, error: BaseException) -> None:
            errors.append(error)  # Otherwise the next garbage collection would end a deadlock.

    errors = list[BaseException]()
    app.add_middleware(Tracker())
    await chatter.aenqueue_many([()] * count)
    request.addfinalizer(partial(logger.remove, sink))
    async with running_worker(Worker(app, queue, options=PATIENT)):
        try:
            await wait_for_counts(app.ajobs(queue), dead=count)
        finally:
            for error in errors:
                traceback.clear_frames(error.__traceback__)


@pytest.mark.slow
@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("with_module", ["scripts"], indirect=True, scope="session")
@pytest.mark.parametrize(
    ("seed", "count"), [(0, 160), *(pytest.param(seed, 1_000, marks=pytest.mark.extended) for seed in range(1, 11))]
)
async def test_stops_at_random_moments_harm_nothing_else(  # noqa: C901 - the tasks
    app: EchoMQ, queue: str, seed: int, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """Each worker has four running jobs cancelled, runs four others in their slots, and is stopped with four more."""
    rng, problems, running = random.Random(seed), list[str](), set[object]()
    caplog.set_level(logging.WARNING, "echomq")
    child = app.task(name="child", queue=f"{queue}-unserved")(do_nothing)

    def enqueue() -> None:
        if not (job := child.enqueue()).is_new or job.status().job_id != job.job_id:
            problems.append("a reply was that of another request")

    @app.task(queue=queue, interruptible=True, executor="thread")
    def work(ctx: Context, own_seed: float, is_endless: bool) -> str:
        choices = random.Random(own_seed)
        actions: list[Callable[[], object]] = [
            lambda: sum(number for number in range(3000)),
            lambda: ctx.emit("chunk"),
            lambda: ctx.progress(0.5),
            lambda: ctx.checkpoint(own_seed),
            enqueue,
        ]
        try:
            running.add(ctx.job_id)
            for turn in itertools.count() if is_endless else range(3):
                if own_seed < 0.3 and choices.random() < 0.3:
                    ctx.step(f"step {turn}", lambda: bool(choices.choice(actions)()))
                else:
                    choices.choice(actions)()
        except BaseException as error:
            innermost = traceback.extract_tb(error.__traceback__)[-1]
            is_ours = innermost.filename.startswith(PACKAGE) and innermost.filename not in BOUNDARIES
            is_deliberate = str(innermost.line).startswith("raise ")  # A stopped job may start no further step.
            if (is_ours and not is_deliberate) or not is_endless or not isinstance(error, asyncio.CancelledError):
                problems.append(f"{ctx.job_id} got {error!r} in {innermost}")
            raise
        return "done"

    options = fast_options(concurrency=8, shutdown_timeout=0, cancel_timeout=WAIT_TIMEOUT_S, lease=3600)
    for _ in range(count // 8):
        running.clear()
        endless = await work.aenqueue_many([(rng.random(), True) for _ in range(8)])
        async with running_worker(worker := Worker(app, queue, options=options)) as run:
            await until(lambda: len(running) == 8)
            others = await work.aenqueue_many([(rng.random(), False) for _ in range(4)])
            for job in endless[:4]:
                await asyncio.sleep(rng.random() / 500)
                await job.acancel()
            assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in others] == ["done"] * 4
            await until(lambda: worker.stats.cancelled == 4)
        assert set(run.result().released) == {job.job_id for job in endless[4:]}
        assert (problems, run.result().still_running, worker.stats.retried, caplog.messages) == ([], (), 0, [])
        for job in endless[4:]:
            await app.ajobs(queue).remove(job.job_id)
