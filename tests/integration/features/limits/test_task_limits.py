"""Limits per task and key with real workers."""

import asyncio
import contextlib
from collections import Counter

import pytest

from echomq import EchoMQ, Fail, Limit, RateLimited, Worker
from echomq._utils.errors import DeadlockError
from echomq.engine.session.results import diagnostics
from echomq.errors import InvalidTaskError
from echomq.protocol.keys import QueueKeys
from tests.integration.engine.worker.helpers import poll_until
from tests.integration.features.limits.test_limits import server_ms, without_polling
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts


async def wait_for_blocked(app: EchoMQ, queue: str, count: int) -> None:
    async def is_reached() -> bool:
        return (await app.ainspector().queue_info(queue)).blocked == count

    await eventually(is_reached)


async def test_workers_share_the_limit_of_a_key_without_polling(app: EchoMQ, queue: str) -> None:
    running, peaks, may_end = Counter[int](), Counter[int](), asyncio.Event()

    @app.task(name="sync", queue=queue, max_attempts=1, limit=Limit(concurrency=2, key="account"))
    async def sync(account: int) -> None:
        running[account] += 1
        peaks[account] = max(peaks[account], running[account])
        await may_end.wait()
        await server_ms(app, queue)
        running[account] -= 1

    await sync.aenqueue_many([(account,) for account in (1, 2) for _ in range(10)])
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(2):
            await stack.enter_async_context(running_worker(Worker(app, queue, options=without_polling())))
        await wait_for_blocked(app, queue, 16)
        await poll_until(lambda: running.total() == 4)
        may_end.set()
        await wait_for_counts(app.ajobs(queue), completed=20)
    assert peaks == {1: 2, 2: 2}


@pytest.mark.parametrize("position", [0, 2])
async def test_corrupt_limit_does_not_hold_up_the_jobs_that_ask_together_with_its_job(
    app: EchoMQ, server: RealServer, queue: str, position: int
) -> None:
    ran: list[int] = []

    async def record(number: int) -> None:
        ran.append(number)

    broken, healthy = (app.task(name=name, queue=queue, limit=Limit(concurrency=9))(record) for name in ("a", "b"))
    for number in range(5):
        await (broken if number == position else healthy).aenqueue(number)
    with RawConnection(server.unix_path) as connection:
        connection.execute("SET", QueueKeys(queue).gate("holders", "a:"), "x")
    async with running_worker(Worker(app, queue, options=without_polling())):
        await wait_for_counts(app.ajobs(queue), completed=4, active=0)
    assert ran == [number for number in range(5) if number != position]


async def test_quotas_need_no_polling(app: EchoMQ, queue: str) -> None:
    @app.task(name="ask", queue=queue, limit=Limit(quota="5/d", cost="tokens", cost_quota="10/20ms"))
    def ask(tokens: int) -> None: ...

    await ask.aenqueue_many([(tokens,) for tokens in (6, 10, 1, 6, 6, 6, 6, 6)])
    async with running_worker(Worker(app, queue, options=without_polling())):
        await wait_for_counts(app.ajobs(queue), completed=5)
        await wait_for_blocked(app, queue, 2)  # One more is scheduled for tomorrow.


async def test_rate_of_a_task_needs_no_polling(app: EchoMQ, queue: str) -> None:
    starts: list[float] = []

    @app.task(name="call", queue=queue, limit=Limit(rate="1/20ms"))
    async def call() -> None:
        starts.append(await server_ms(app, queue))

    await call.aenqueue_many([()] * 5)
    before_ms = await server_ms(app, queue)
    async with running_worker(Worker(app, queue, options=without_polling())):
        await wait_for_counts(app.ajobs(queue), completed=5)
    assert all(at_ms - before_ms >= 20 * number - 1 for number, at_ms in enumerate(sorted(starts)))


async def test_pause_reaches_a_waiting_worker_and_blocked_jobs_do_not_count_toward_max_jobs(
    app: EchoMQ, queue: str
) -> None:
    ran: list[str] = []

    def record(name: str) -> None:
        ran.append(name)

    broken, healthy = (app.task(name=name, queue=queue, max_attempts=1)(record) for name in ("broken", "healthy"))
    jobs = app.ajobs(queue)
    async with running_worker(Worker(app, queue, options=without_polling(), max_jobs=4)) as stopped:
        await healthy.aenqueue("first")
        await wait_for_counts(jobs, completed=1)
        await jobs.pause_task("broken")
        await broken.aenqueue_many([("broken",)] * 5)
        await wait_for_blocked(app, queue, 5)
        await healthy.aenqueue("second")
        await wait_for_counts(jobs, completed=2)
        await jobs.resume_task("broken")
        await asyncio.wait_for(asyncio.shield(stopped), WAIT_TIMEOUT_S)
    assert ran == ["first", "second", "broken", "broken"]


async def test_ordered_jobs_run_in_order_on_a_worker_with_many_slots(app: EchoMQ, queue: str) -> None:
    ran: list[int] = []

    @app.task(name="step", queue=queue, limit=Limit(ordered=True))
    def step(number: int) -> None:
        ran.append(number)

    await step.aenqueue_many([(number,) for number in range(20)])
    async with running_worker(Worker(app, queue, options=without_polling(8))):
        await wait_for_counts(app.ajobs(queue), completed=20)
    assert ran == list(range(20))


@pytest.mark.slow
async def test_declared_limit_survives_the_loss_of_all_data_and_a_pause_does_not(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    may_end = asyncio.Event()

    @app.task(name="hold", queue=queue, limit=Limit(concurrency=1))
    async def hold() -> None:
        await may_end.wait()

    jobs = app.ajobs(queue)
    async with running_worker(Worker(app, queue, options=fast_options())):
        await jobs.pause_task("hold")
        await hold.aenqueue()
        await wait_for_blocked(app, queue, 1)
        server.execute("EVAL", "redis.call('DEL', unpack(redis.call('KEYS', ARGV[1])))", "0", f"emq:{{{queue}}}:*")
        await hold.aenqueue_many([()] * 3)
        await wait_for_blocked(app, queue, 2)
        await wait_for_counts(jobs, active=1)
        assert [(info.is_declared, info.concurrency) for info in await jobs.get_task_limits()] == [(True, 1)]
        may_end.set()
        await wait_for_counts(jobs, completed=3)


@pytest.mark.slow
async def test_order_holds_while_a_bulk_enqueue_waits_for_capacity(app: EchoMQ, queue: str) -> None:
    applied: list[int] = []

    @app.task(name="apply", queue=queue, limit=Limit(ordered=True))
    async def apply(number: int, padding: str) -> None:
        applied.append(number)

    await app.ajobs(queue).set_limits(max_backlog=50)
    async with running_worker(Worker(app, queue)):
        messages = [apply.message(number, "x" * 500) for number in range(400)]
        await apply.options(wait_for_capacity=120).aenqueue_many(messages)
        await wait_for_counts(app.ajobs(queue), completed=400)
    assert applied == list(range(400))


async def test_skipped_jobs_are_retried_in_order_while_workers_run(app: EchoMQ, queue: str) -> None:
    applied: list[int] = []
    is_broken = True

    @app.task(name="apply", queue=queue, limit=Limit(ordered=True, on_dead="skip"))
    async def apply(number: int) -> None:
        if is_broken:
            raise Fail("broken")
        applied.append(number)

    await apply.aenqueue_many([(number,) for number in range(30)])
    async with running_worker(Worker(app, queue)), running_worker(Worker(app, queue)):
        await wait_for_counts(app.ajobs(queue), dead=30)
        is_broken = False
        await app.abulk().retry(f"queue:{queue} state:dead")
        await wait_for_counts(app.ajobs(queue), completed=30)
    assert applied == list(range(30))


async def test_enqueue_by_name_is_refused_if_it_would_bypass_a_declared_limit(app: EchoMQ, queue: str) -> None:
    async def work() -> None: ...

    # References that are created before their task know as little as those of another application.
    names = ("ordered", "exclusive", "unique")
    ordered, exclusive, unique = (app.task_by_name(f"{queue}.{name}", queue=queue) for name in names)
    app.task(name=unique.name, queue=queue, unique=True)(work)
    known = app.task(name=ordered.name, queue=queue, limit=Limit(ordered=True))(work)
    app.task(name=exclusive.name, queue=queue, limit=Limit(concurrency=1))(work)
    async with running_worker(Worker(app, queue)):
        await known.aenqueue()
        await wait_for_counts(app.ajobs(queue), completed=1)
        for refused in (
            unique.aenqueue(),
            unique.options(unique=True).aenqueue(),  # Its key would differ from that of the task.
            ordered.aenqueue(),
            ordered.aenqueue_many([(), ()]),
            ordered.aenqueue_many([ordered.message()]),
            ordered.node().aenqueue(),
            app.aschedule("hourly", ordered.message(), every=3600),
            exclusive.options(queue=f"{queue}-urgent").aenqueue(),
            asyncio.to_thread(ordered.enqueue),
            asyncio.to_thread(app.schedule, "hourly", ordered.message(), every=3600),
        ):
            with pytest.raises(InvalidTaskError):
                await refused
        await exclusive.aenqueue()
        await wait_for_counts(app.ajobs(queue), completed=2, dead=0)


@pytest.mark.parametrize("limit", [Limit(ordered=True), Limit(concurrency=1)])
async def test_waiting_for_a_job_of_the_same_key_is_a_deadlock(
    app: EchoMQ, queue: str, limit: Limit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.01)

    @app.task(name="nest", queue=queue, limit=limit)
    async def nest(depth: int) -> str:
        try:
            return await (await nest.aenqueue(0)).aresult() if depth else "inner"
        except DeadlockError:
            return "deadlock"

    async with running_worker(Worker(app, queue)):
        assert await (await nest.aenqueue(1)).aresult(timeout=WAIT_TIMEOUT_S) == "deadlock"


async def test_first_job_after_a_pause_cannot_wait_for_a_job_of_its_key(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.01)
    refusals = [RateLimited(0, scope="key")]

    @app.task(name="nest", queue=queue, limit=Limit(concurrency=4))
    async def nest(depth: int) -> str:
        if refusals:
            raise refusals.pop()
        try:
            return await (await nest.aenqueue(0)).aresult() if depth else "inner"
        except DeadlockError:
            return "deadlock"

    async with running_worker(Worker(app, queue, options=fast_options())):
        assert [await (await nest.aenqueue(1)).aresult(timeout=WAIT_TIMEOUT_S) for _ in range(2)] == [
            "deadlock",
            "inner",
        ]
