"""Queues and workers register themselves, and workers keep the series."""

import asyncio
import gc
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from echomq import Backoff, EchoMQ, Worker
from echomq.app import state_of
from echomq.engine.session import registrar
from echomq.errors import InvalidOptionError
from echomq.features.admin.reporting import reporter
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.protocol import Every, MoreToObliterate
from echomq.protocol.keys import QUEUES_KEY, QueueKeys
from echomq.protocol.monitoring.calls import record_series, register_queues
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.workers import eventually, fast_options, running_worker, wait_for_counts, worker_process

OPTIONS = fast_options(report_interval=0.05, backoff=Backoff(initial=0.001, maximum=0.001))


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    with valkey_server() as started:
        yield started


@pytest.fixture(autouse=True)
def _clean_slate(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.execute("FLUSHALL")
    monkeypatch.setattr(reporter, "_STOP_TIMEOUT_MS", int(WAIT_TIMEOUT_S * 1000))


def execute(server: RealServer, *parts: str | bytes) -> Any:
    with RawConnection(server.unix_path) as connection:
        return connection.execute(*parts)


async def wait_for_worker(app: EchoMQ, matches: Callable[[WorkerInfo], object] = bool) -> WorkerInfo:
    found: list[WorkerInfo] = []

    async def is_listed() -> bool:
        found.extend(filter(matches, await app.ainspector().workers()))
        return bool(found)

    await eventually(is_listed)
    return found[0]


async def obliterate(app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    await jobs.pause()
    verdict = await jobs.obliterate()
    while isinstance(verdict, MoreToObliterate):
        verdict = await jobs.obliterate(cursor=verdict.cursor)


async def test_every_kind_of_write_registers_its_queue(server: RealServer) -> None:
    async with EchoMQ(server.url, namespace="shop", shards={"sharded": 3}) as app, EchoMQ(server.url) as other:
        await app.ajobs("one").enqueue(b"x")
        await app.ajobs("lane").enqueue(b"x", lane="acme")
        await app.ajobs("later").enqueue_in(b"x", delay_ms=60_000)
        await app.ajobs("sharded").enqueue_many([b"x"] * 20)
        await app.ajobs("paused").pause()
        await app.ajobs("limited").set_limits(concurrency=1)
        await app.alanes("weighted").set_weight("acme", 2)
        await app.aschedules("periodic").register("daily", Every(86_400), b"x")
        await asyncio.to_thread(app.jobs("sync").enqueue, b"x")
        register = register_queues([app.ajobs("foreign").keys])
        assert [await state_of(app).backend.aio.runner.run(register) for _ in range(2)] == [1, 0]
        await app.ajobs("only-read").counts()
        execute(server, "ZADD", QUEUES_KEY, "0", "shop..bad name")

        names = "foreign lane later limited one paused periodic sharded sync weighted"
        assert await app.ainspector().queues() == names.split()
        assert (await other.ainspector().queues(), await state_of(other).backend.aio.namespaces()) == ([], ["shop"])


async def test_queue_is_registered_once_per_interval(
    app: EchoMQ, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrar, "_INTERVAL_S", 3600)
    await app.ajobs("mail").enqueue(b"x")
    assert execute(server, "ZREM", QUEUES_KEY, "mail") == 1
    await app.ajobs("mail").enqueue(b"x")
    assert await app.ainspector().queues() == []

    await obliterate(app, "mail")  # Does not have to wait for the interval.
    await app.ajobs("mail").enqueue(b"x")
    assert await app.ainspector().queues() == ["mail"]


@pytest.mark.parametrize("loss", ["flush", "obliterate"])
async def test_running_producer_registers_its_queue_again(
    app: EchoMQ, server: RealServer, monkeypatch: pytest.MonkeyPatch, loss: str
) -> None:
    monkeypatch.setattr(registrar, "_INTERVAL_S", 0.05)
    await app.ajobs("mail").enqueue(b"x")
    async with EchoMQ(server.url) as operator:
        if loss == "flush":
            server.execute("FLUSHALL")
        else:
            await obliterate(operator, "mail")
        assert await operator.ainspector().queues() == []

        async def is_registered() -> bool:
            await app.ajobs("mail").enqueue(b"x")
            return await operator.ainspector().queues() == ["mail"]

        await eventually(is_registered)


async def test_jobs_run_if_the_acl_forbids_the_registries(server: RealServer) -> None:
    keys = ("~emq:{mail}:[^s]*", "~emq:{mail}:s[ch]*", "~emq:{mail}:", "~{emq}:*version", "~{emq}:node*")
    assert execute(server, "ACL", "SETUSER", "app", "on", ">secret", "+@all", "&*", *keys) == b"OK"
    async with EchoMQ(server.url, credentials=lambda: ("app", "secret")) as app:

        @app.task(name="double", queue="mail")
        async def double(number: int) -> int:
            return 2 * number

        async with running_worker(Worker(app, options=OPTIONS)):
            assert await (await double.aenqueue(21)).aresult(WAIT_TIMEOUT_S) == 42
    assert execute(server, "KEYS", "{emq}:[qwt]*") + execute(server, "KEYS", "*series*") == []


async def test_worker_reports_its_jobs_until_it_has_stopped(app: EchoMQ) -> None:
    release = asyncio.Event()

    @app.task(name="hold", queue="mail", aliases=["old_hold"])
    async def hold() -> None:
        await release.wait()

    handle = await hold.options(lane="acme").aenqueue()
    worker = Worker(app, ["mail", "idle"], options=fast_options(report_interval=0.05, concurrency=3))
    async with running_worker(worker):
        info = await wait_for_worker(app, lambda info: info.jobs and info.jobs[0].task)
        assert (info.pid, info.queues, info.tasks, info.aliases) == (
            os.getpid(),
            ("mail", "idle"),
            ("hold",),
            ("old_hold",),
        )
        assert (info.state, info.concurrency, info.active, info.is_raw) == ("running", 3, 1, False)
        assert [(job.job_id, job.queue, job.task, job.lane, job.attempt) for job in info.jobs] == [
            (handle.job_id, "mail", "hold", "acme", 1)
        ]
        assert await app.ainspector().queues() == ["idle", "mail"]
        assert await app.ainspector().workers("other") == []
        worker.stop()
        await wait_for_worker(app, lambda info: info.state == "stopping")
        release.set()
        await wait_for_counts(app.ajobs("mail"), completed=1)


async def test_clean_stop_removes_the_worker_and_flushes_its_series(app: EchoMQ) -> None:
    worker = Worker.raw(app, "mail", lambda _: None, options=fast_options(report_interval=300))
    for runs in (1, 2):
        await app.ajobs("mail").enqueue(b"x")
        async with running_worker(worker):
            assert (await wait_for_worker(app)).is_raw
            await wait_for_counts(app.ajobs("mail"), completed=runs)
        assert await app.ainspector().workers() == []
        (stats,) = await app.ainspector().task_stats()
        assert (stats.task, stats.completed, stats.wait) == ("", runs, None)


async def test_worker_registers_again_after_the_server_lost_its_data(app: EchoMQ, server: RealServer) -> None:
    @app.task(name="noop", queue="mail")
    async def noop() -> None:
        pass

    async with running_worker(Worker(app, options=OPTIONS)):
        before = await wait_for_worker(app)
        server.execute("FLUSHALL")
        after = await wait_for_worker(app)
        assert (after.id, after.tasks) == (before.id, ("noop",))
        await eventually(lambda: is_registered(app, "mail"))


async def test_idle_worker_sends_every_fourth_report(app: EchoMQ, monkeypatch: pytest.MonkeyPatch) -> None:
    sent_in: list[int] = []

    async def store(self: reporter.StatusReporter, _report: object, _runner: object) -> None:
        sent_in.append(self._intervals)

    async def has_sent_three() -> bool:
        return len(sent_in) >= 3

    monkeypatch.setattr(reporter.StatusReporter, "_store", store)
    async with running_worker(Worker.raw(app, "mail", lambda _: None, options=fast_options(report_interval=0.01))):
        await eventually(has_sent_three)
        assert sent_in[:3] == [1, 5, 9]


async def is_registered(app: EchoMQ, queue: str) -> bool:
    return queue in await app.ainspector().queues()


@pytest.mark.slow
async def test_killed_worker_expires(app: EchoMQ, server: RealServer) -> None:
    async with worker_process(server.url, "mail", report_interval=0.05) as process:
        assert (await wait_for_worker(app)).pid == process.pid
        process.kill()

        async def is_gone() -> bool:
            return not await app.ainspector().workers() and not execute(server, "KEYS", "{emq}:worker:*")

        await eventually(is_gone)


async def test_series_count_each_attempt_once_across_workers_and_shards(server: RealServer) -> None:
    async with EchoMQ(server.url, shards={"mail": 2}) as app:

        @app.task(name="ok", queue="mail")
        def ok() -> None:
            pass

        @app.task(name="fails", queue="mail", max_attempts=3)
        async def fails() -> None:
            raise ValueError

        @app.task(name="ok_too", queue="sms")
        async def ok_too() -> None:
            pass

        await ok.aenqueue_many([()] * 20)
        await fails.aenqueue()
        await ok_too.aenqueue()
        workers = [Worker(app, options=OPTIONS) for _ in range(2)]
        async with running_worker(workers[0]), running_worker(workers[1]):
            await wait_for_counts(app.ajobs("mail"), completed=20, dead=1)
            await wait_for_counts(app.ajobs("sms"), completed=1)

        inspector = app.ainspector()
        assert [
            (s.queue, s.task, s.completed, s.failed, s.dead, s.wait and s.wait.count, s.run and s.run.count)
            for s in await inspector.task_stats()
        ] == [("mail", "fails", 0, 3, 1, 1, 3), ("mail", "ok", 20, 0, 0, 20, 20), ("sms", "ok_too", 1, 0, 0, 1, 1)]
        for queue, task, totals in ((None, None, (21, 3)), ("mail", None, (20, 3)), (None, "fails", (0, 3))):
            series = await inspector.series(queue, task=task)
            assert (sum(minute.completed for minute in series), sum(minute.failed for minute in series)) == totals
        assert sum(task.completed for worker in workers for task in worker.metrics) == 21


async def test_cpu_time_is_not_charged_to_the_next_job_in_the_thread(app: EchoMQ) -> None:
    @app.task(name="computes", queue="mail")
    def computes() -> None:
        end = time.thread_time() + 0.05
        while time.thread_time() < end:
            pass

    @app.task(name="sleeps", queue="mail")
    def sleeps() -> None:
        time.sleep(0.05)

    for task in (computes, sleeps):
        await task.aenqueue()
    gc.disable()  # A collection would be charged to the job that triggers it.
    try:
        async with running_worker(Worker(app, options=fast_options(concurrency=1))):
            await wait_for_counts(app.ajobs("mail"), completed=2)
    finally:
        gc.enable()
    cpu_times = {stats.task: stats.cpu_time for stats in await app.ainspector().task_stats()}
    assert cpu_times == pytest.approx({"computes": 0.05, "sleeps": 0}, abs=0.024)


async def test_nothing_is_recorded_if_metrics_are_off(app: EchoMQ) -> None:
    await app.ajobs("mail").enqueue(b"x")
    worker = Worker.raw(app, "mail", lambda _: None, options=fast_options(record_metrics=False))
    async with running_worker(worker):
        await wait_for_counts(app.ajobs("mail"), completed=1)
        await wait_for_worker(app)
    assert (worker.metrics, await app.ainspector().task_stats()) == ([], [])


async def test_series_are_kept_until_the_server_accepts_them(app: EchoMQ, server: RealServer) -> None:
    await app.ajobs("mail").enqueue_many([b"x"] * 3)
    worker = Worker.raw(app, "mail", lambda _: None, options=OPTIONS)
    now_ms = await state_of(app).session.server_clock.anow_ms()
    hours = [app.ajobs("mail").keys.series(b"h%d" % (now_ms // 3_600_000 + ahead)) for ahead in (0, 1)]
    for key in hours:
        execute(server, "SET", key, "not a hash")
    execute(server, "CONFIG", "RESETSTAT")

    async def was_rejected() -> bool:
        return b"errorstat_WRONGTYPE" in execute(server, "INFO", "errorstats")

    async with running_worker(worker):
        await wait_for_counts(app.ajobs("mail"), completed=3)
        await eventually(was_rejected)
        execute(server, "DEL", *hours)
    assert [stats.completed for stats in await app.ainspector().task_stats()] == [3]


async def test_a_day_is_read_with_its_gaps_filled(app: EchoMQ) -> None:
    now_ms, inspector = await state_of(app).session.server_clock.anow_ms(), app.ainspector()
    for minutes_ago in (0, 100, 700, 1_400, 1_441):
        records = {"t": b"2 1", "*": b"2 1"}
        await state_of(app).session.aio.run(
            record_series(QueueKeys("mail"), records, at_ms=now_ms - minutes_ago * 60_000)
        )

    series = await inspector.series("mail", minutes=1_440)
    assert [(minute.minute - series[0].minute).total_seconds() for minute in series] == list(range(0, 86_400, 60))
    busy = [now_ms // 60_000 - minute.minute.timestamp() // 60 for minute in series if minute.completed]
    assert busy == [1_400, 700, 100, 0]
    for minutes, completed in ((60, 1), (690, 2), (1_440, 4)):
        assert [stats.completed for stats in await inspector.task_stats("mail", minutes=minutes)] == [completed]
    with pytest.raises(InvalidOptionError):
        await inspector.series(minutes=1_441)
