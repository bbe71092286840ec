"""A timeout is raised in the thread of a sync task, and never in echomq's own code or in another job."""

import asyncio
import contextlib
import itertools
import logging
import os
import random
import sqlite3
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from queue import Empty, Queue
from typing import Any

import pytest

import echomq
from echomq import BatchItem, Context, EchoMQ, JobFailedError, JobHandle, JobTimeoutError, Middleware
from echomq._stopping import blocking, interrupts
from echomq.protocol.keys import QueueKeys
from echomq.worker import Worker
from echomq.workflows import chain
from tests.support.server_probe import ServerProbe
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, wait_for_counts
from tests.unit.engine.worker.helpers import wait_until

PACKAGE = str(Path(echomq.__file__).parent)
BOUNDARIES = {blocking.__file__, interrupts.__file__}

WAITS: dict[str, Callable[[EchoMQ, Any], object]] = {
    "result": lambda _, task: task.enqueue().result(),
    "workflow result": lambda _, task: chain(task.node()).enqueue().result(),
    "events": lambda _, task: list(task.enqueue().events()),
    "output": lambda _, task: list(task.enqueue().output()),
    "subscription": lambda app, task: list(app.events(task.definition.queue)),
    "capacity": lambda app, task: [
        app.jobs(task.definition.queue).set_limits(max_backlog=1),
        *(task.options(wait_for_capacity=3600).enqueue() for _ in range(2)),
    ],
}


def do_nothing() -> None: ...


@pytest.mark.parametrize("wait", WAITS)
async def test_timeout_ends_a_wait_inside_echomq(app: EchoMQ, queue: str, wait: str) -> None:
    unserved = app.task(name="unserved", queue=f"{queue}-unserved")(do_nothing)

    @app.task(queue=queue, timeout=0.1, hard_timeout=3600, max_attempts=1)
    def waiting() -> None:
        WAITS[wait](app, unserved)

    job = await waiting.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)


async def test_timeout_while_subscribing_closes_the_connection(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscription, interrupt = app.events(queue), interrupts.Interrupt(deadline=0)

    def list_keys(name: str) -> list[QueueKeys]:
        interrupt.request(TimeoutError())
        return [QueueKeys(name)]

    def subscribe() -> None:
        with subscription:
            pytest.fail("The task went on")

    monkeypatch.setattr(subscription, "_list_keys", list_keys)
    with pytest.raises(TimeoutError), interrupt:
        interrupts.interruptible(subscribe)()
    assert not subscription.is_connected


async def test_step_that_finishes_while_the_stop_waits_is_not_repeated(app: EchoMQ, queue: str) -> None:
    payments: list[int] = []

    @app.task(queue=queue, interruptible=True)
    def order(ctx: Context) -> None:
        def pay() -> None:
            try:
                payments.append(ctx.attempt)
            finally:
                while len(payments) == 1 and interrupts._BY_THREAD[threading.get_ident()]._error is None:
                    time.sleep(0.001)

        ctx.step("pay", pay)

    job, options = await order.aenqueue(), fast_options(shutdown_timeout=0, cancel_timeout=WAIT_TIMEOUT_S)
    async with running_worker(Worker(app, queue, options=options)):
        await wait_until(lambda: bool(payments))
    async with running_worker(Worker(app, queue, options=options)):
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert len(payments) == 1


@pytest.mark.slow
async def test_pool_keeps_the_client_that_a_helper_was_waiting_for(app: EchoMQ, queue: str) -> None:
    pool = Queue[str]()

    def acquire() -> str:
        try:
            return pool.get(timeout=WAIT_TIMEOUT_S)
        except Empty:
            raise ConnectionError from None

    @app.task(queue=queue, timeout=1, hard_timeout=3600, max_attempts=1)
    def export() -> None:
        client = acquire()
        try:
            client.upper()
        finally:
            pool.put(client)

    job = await export.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        await wait_until(lambda: any(each._error for each in [*interrupts._BY_THREAD.values()]))
        pool.put("client")
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert pool.qsize() == 1


async def test_next_job_does_not_get_the_thread_local_state_of_an_interrupted_one(app: EchoMQ, queue: str) -> None:
    local = threading.local()

    @app.task(queue=queue, timeout=0.05, hard_timeout=3600, max_attempts=1)
    def leave_open() -> None:
        local.is_in_transaction = True
        while True:
            time.sleep(0.001)

    @app.task(queue=queue)
    def is_in_transaction() -> bool:
        return hasattr(local, "is_in_transaction")

    await leave_open.aenqueue()
    job = await is_in_transaction.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1))):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) is False


@pytest.mark.slow
async def test_batch_keeps_the_items_that_it_completed_before_its_timeout(app: EchoMQ, queue: str) -> None:
    @app.batch_task(queue=queue, max_size=2, max_wait=3600, timeout=1, hard_timeout=3600, max_attempts=1)
    def spin(items: list[BatchItem[str, str]]) -> None:
        for item in items:
            while item.value == "endless":
                pass
            item.complete("done")

    first, second = await spin.aenqueue_many([("short",), ("endless",)])
    async with running_worker(Worker(app, queue, options=fast_options())):
        assert await first.aresult(timeout=WAIT_TIMEOUT_S) == "done"
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await second.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("with_module", ["scripts"], indirect=True, scope="session")
@pytest.mark.parametrize(
    ("first_seed", "count"),
    [(0, 400), *(pytest.param(start, 2_000, marks=pytest.mark.extended) for start in range(0, 100_000, 2_000))],
)
async def test_timeouts_at_random_moments_harm_nothing_else(  # noqa: C901 - the task and its hooks
    app: EchoMQ,
    probe: ServerProbe,
    queue: str,
    first_seed: int,
    count: int,
    request: pytest.FixtureRequest,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Every fourth job has no timeout. The others run until theirs, in and around every kind of call."""
    rng, problems, ended = random.Random(first_seed), list[str](), Counter[str]()
    returned_from_enqueue, calls_of_enqueue = itertools.count(), itertools.count()
    log = logging.Logger("task")
    log.addHandler(handler := logging.FileHandler(os.devnull))
    request.addfinalizer(handler.close)
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(0.0002)  # The exception arrives where the thread has lost the GIL.
    caplog.set_level(logging.CRITICAL, "echomq")
    child = app.task(name="child", queue=f"{queue}-unserved")(do_nothing)

    def enqueue() -> None:
        next(calls_of_enqueue)
        job: JobHandle[None] = child.enqueue()
        next(returned_from_enqueue)
        if not job.is_new or job.status().job_id != job.job_id:
            problems.append("a reply was that of another request")

    @app.task(queue=queue, max_attempts=1)
    def work(ctx: Context, seed: int, is_timed: bool) -> None:
        choices = random.Random(seed)
        try:
            for turn in itertools.count() if is_timed else range(3):
                actions: list[Callable[[], object]] = [
                    lambda: sum(number for number in range(3000)),
                    lambda: list(map(log.warning, "ten lines.")),
                    lambda: ctx.emit("chunk"),
                    lambda: ctx.progress(0.5),
                    lambda: ctx.checkpoint(seed),
                    enqueue,
                ]
                action = choices.choice(actions)
                if choices.random() < 0.3:
                    ctx.step(f"step {turn}", lambda action=action: bool(action()))  # type: ignore[misc]
                else:
                    action()
        except JobTimeoutError as error:
            innermost = traceback.extract_tb(error.__traceback__)[-1]
            is_inside = innermost.filename.startswith(PACKAGE) and innermost.filename not in BOUNDARIES
            if is_inside or not is_timed or f"{ctx.timeout:g}s" not in str(error):
                problems.append(f"{ctx.job_id} got {error!r} in {innermost}")
            raise

    class Outcomes(Middleware):
        def on_success(self, ctx: Context, result: object) -> None:
            ended["completed" if ctx.timeout is None else "completed despite its timeout"] += 1

        def on_failure(self, ctx: Context, error: BaseException) -> None:
            ended["timed out" if ctx.timeout and "timed out" in str(error) else repr(error)] += 1

    app.add_middleware(Outcomes())
    options = fast_options(concurrency=4, cancel_timeout=WAIT_TIMEOUT_S, lease=3600)
    worker = Worker(app, queue, options=options)
    async with running_worker(worker):
        connections: set[str] = set()
        for start in range(first_seed, first_seed + count, 200):
            await work.aenqueue_many(
                work.options(timeout=rng.randint(1, 10) / 1000).message(seed, is_timed=True)
                if seed % 4
                else work.message(seed, is_timed=False)
                for seed in range(start, start + 200)
            )
            await wait_for_counts(app.ajobs(queue), pending=0, active=0, scheduled=0)
            # The connections of the test harness use RESP2.
            current = {client["id"] for client in await probe.list_clients() if client["resp"] == "3"}
            assert current >= connections
            connections = current
        await wait_until(lambda: worker.running == 0 and ended.total() >= count)
    assert connections
    assert (problems, worker.stats.stuck, worker.stats.errors) == ([], 0, 0)
    assert ended == {"completed": count // 4, "timed out": 3 * count // 4}
    enqueued = (await app.ajobs(child.definition.queue).counts(("pending",)))["pending"]
    assert next(returned_from_enqueue) <= enqueued <= next(calls_of_enqueue)


def wait_for_stop() -> None:
    """Return once the calling thread has an exception coming."""
    while interrupts._BY_THREAD[threading.get_ident()]._error is None:
        time.sleep(0.001)


async def test_transaction_that_ends_a_helper_rolls_back(app: EchoMQ, queue: str, tmp_path: Path) -> None:
    def connect() -> contextlib.closing[sqlite3.Connection]:
        return contextlib.closing(sqlite3.connect(tmp_path / "orders.db"))

    def save(ctx: Context, database: sqlite3.Connection) -> None:
        with database:
            database.execute("INSERT INTO orders VALUES (?)", [ctx.attempt])
            interrupts.shield(
                wait_for_stop if ctx.attempt == 1 else do_nothing
            )()  # Like a slow query, which is left to finish.

    @app.task(queue=queue, timeout=0.3, hard_timeout=3600, backoff=0)
    def order(ctx: Context) -> None:
        with connect() as database:
            save(ctx, database)
            try:
                do_nothing()
            except OSError:
                pytest.fail("Nothing has failed")

    with connect() as database:
        database.execute("CREATE TABLE orders (attempt)")
        await order.aenqueue()
        async with running_worker(Worker(app, queue, options=fast_options())):
            await wait_for_counts(app.ajobs(queue), completed=1)
        attempts = database.execute("SELECT attempt FROM orders").fetchall()
    assert len(attempts) == 1
    assert attempts != [(1,)]


async def test_event_loop_of_a_sync_task_stops_at_the_timeout(app: EchoMQ, queue: str) -> None:
    done = list[int]()

    async def work(number: int) -> None:
        if number == 0:
            interrupts.shield(wait_for_stop)()
        done.append(number)

    async def work_on_all() -> None:
        await asyncio.gather(*map(work, range(5)), return_exceptions=True)

    @app.task(queue=queue, timeout=0.1, hard_timeout=3600, max_attempts=1)
    def gathering() -> None:
        asyncio.run(work_on_all())

    job = await gathering.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        with pytest.raises(JobFailedError, match="JobTimeoutError"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert done == []
