"""The records of finished work stay within their budget, and give way to new jobs."""

import asyncio
import faulthandler
import secrets
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from echomq import Context, EchoMQ, Fail, Limit, Unique, Worker, WorkerOptions
from echomq._utils.errors import OutOfMemoryError
from echomq.app import state_of
from echomq.features.history.budget import ServerMemory, plan_for_budget
from echomq.protocol import Finished, Gone
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import record_series
from echomq.protocol.retention.records import RETAINED_KINDS, Dropped, QueueMemory
from echomq.testing import memory_app
from echomq.wiring.enqueue_aio import create_retention
from tests.support.cli import cli
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import wait_until
from tests.support.workers import eventually, running_worker, wait_for_counts

MIB = 2**20


@pytest.fixture
def small() -> Iterator[RealServer]:
    with valkey_server(exclusive=True) as server:
        yield server


def used_bytes(server: RealServer) -> int:
    return ServerMemory.parse(server.execute("INFO", "memory")).used


async def echo(text: str, fails: bool = False) -> str:
    if fails:
        raise Fail(text)
    return text


async def discard(text: str, fails: bool = False) -> None:
    await echo(text, fails)


@pytest.mark.parametrize(
    ("shards", "caps"),
    [
        ([(90, 0, 0, 0, 0, 10)], {}),
        ([(80, 0, 0, 0, 0, 0), (10, 0, 0, 0, 0, 30)], {"history": 60}),
        ([(50, 20, 0, 30, 200, 20)], {"history": 10, "charts": 5, "output": 10, "results": 55}),
        ([(0, 0, 0, 0, 20, 100), (0, 0, 0, 0, 0, 5)], {"dead": 75}),
    ],
)
def test_least_valuable_records_of_the_largest_queue_go_first(
    shards: list[tuple[int, ...]], caps: dict[str, int]
) -> None:
    measured = [QueueMemory(dict(zip(RETAINED_KINDS, sizes, strict=True)), {}, None, {}) for sizes in shards]
    assert plan_for_budget(measured, 100, keeps_dead=False) == caps
    assert plan_for_budget(measured, 100, keeps_dead=True) == {kind: caps[kind] for kind in caps if kind != "dead"}


async def test_index_lasts_as_long_as_its_longest_result(small: RealServer) -> None:
    results = iter([b"x" * 20_000, None])  # The receipt of the second job expires much sooner.

    async def handle(_: Context) -> bytes | None:
        return next(results)

    async with EchoMQ(small.url) as app:
        for _ in range(2):
            await app.ajobs("raw").enqueue(b"")
        async with running_worker(Worker.raw(app, "raw", handle, options=WorkerOptions(result_ttl=86_400))):
            await wait_for_counts(app.ajobs("raw"), pending=0, active=0)
    _, expires_at_ms = small.execute("ZSCORE", "emq:{raw}:expiries", "results").split()
    assert int(expires_at_ms) > (time.time() + 80_000) * 1000


@pytest.mark.parametrize(("size_afterwards", "has_room"), [(MIB, False), (MIB // 2, True)])
async def test_room_is_only_made_if_someone_drops_records(size_afterwards: int, has_room: bool) -> None:
    def measured(size: int) -> dict[QueueKeys, QueueMemory]:
        return {QueueKeys("a"): QueueMemory({**dict.fromkeys(RETAINED_KINDS, 0), "workflows": size}, {}, None, {})}

    retention = create_retention(mock.AsyncMock(run=mock.AsyncMock(return_value=Dropped(0, 0))), None)
    with mock.patch.object(retention, "measure", side_effect=[measured(MIB), measured(size_afterwards)]):
        assert await retention.make_room(b"") is has_room


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["noeviction", "volatile-lru"])
@pytest.mark.parametrize(("jobs", "mib"), [(10_000, 10), pytest.param(1_000_000, 25, marks=pytest.mark.extended)])
async def test_small_server_never_fills(small: RealServer, policy: str, jobs: int, mib: int) -> None:
    """A server with `maxmemory` keeps its dead jobs, so an operator removes them once they exceed the budget."""
    faulthandler.cancel_dump_traceback_later()  # The long run takes about seven minutes, and each wait has a timeout.
    small.execute("CONFIG", "SET", "maxmemory", str(mib * MIB), "maxmemory-policy", policy)
    async with EchoMQ(small.url) as app:
        tasks = [app.task(name=name, queue=name)(echo if name in "ab" else discard) for name in "abcd"]
        daily = app.task(name="daily", queue="a", unique=Unique(period=86_400))(echo)
        await daily.aenqueue("")
        removed = 0
        async with running_worker(worker := Worker(app)):
            for turn in range(1, jobs // 400 + 1):
                text = secrets.token_hex(500)
                batches = [await task.aenqueue_many([(text, index == 0) for index in range(100)]) for task in tasks]
                assert [await batch[-1].aresult(60) for batch in batches] == [text, text, None, None]
                if turn % 750 == 0:
                    memory = [await app.ainspector().memory(name) for name in "abcd"]
                    assert sum(queue.sizes["dead"] for queue in memory) > mib * MIB // 3
                    removed += (await app.abulk().remove("state:dead")).changed
        assert (worker.stats.completed, worker.stats.dead) == (jobs * 0.99 + 1, jobs * 0.01)
        assert removed + sum([(await app.ajobs(name).counts())["dead"] for name in "abcd"]) == worker.stats.dead
        assert not (await daily.aenqueue("")).is_new
    stats = str(small.execute("INFO", "stats", "errorstats"))
    assert ("evicted_keys:0" in stats, "errorstat_OOM" in stats) == (True, False)


@pytest.mark.slow
async def test_dead_jobs_are_announced_dropped_and_counted(small: RealServer, caplog: pytest.LogCaptureFixture) -> None:
    async with EchoMQ(small.url, retention={"*": {"budget_bytes": MIB}}) as app:
        task, jobs = app.task(echo), app.ajobs("default")

        async def fits() -> bool:
            return (await app.ainspector().memory("default")).dropped["dead"] > 0

        handles = await task.aenqueue_many([(secrets.token_hex(25_000), True)] * 60)
        async with running_worker(Worker(app)):
            await wait_for_counts(jobs, pending=0, active=0)
            await eventually(fits)
        kept = [(await handle.astatus()).state == "dead" for handle in handles]
        assert (kept == sorted(kept), kept[-1]) == (True, True)
        assert (await app.ainspector().memory("default")).dropped["dead"] == kept.count(False)
    sources = [
        record.funcName for record in caplog.records if record.pathname.endswith(("history/worker.py", "purge_aio.py"))
    ]
    assert sources[:2] == ["_warn_about_dead_jobs", "_log_dropped"]


@pytest.mark.slow
def test_dead_jobs_stay_on_a_server_with_maxmemory(small: RealServer, caplog: pytest.LogCaptureFixture) -> None:
    small.execute("CONFIG", "SET", "maxmemory", str(25 * MIB))

    def run(*arguments: str) -> Any:
        return cli(" ".join([*arguments, "--url", small.url, "--json"]), code=None).data

    with EchoMQ(small.url) as app:
        task, jobs, accepted = app.task(discard), app.jobs("default"), 0

        def add_dead_jobs(count: int) -> None:
            nonlocal accepted
            for _ in range(count):
                task.enqueue(secrets.token_hex(20_000), fails=True)
                accepted += 1

        with Worker(app):
            add_dead_jobs(300)
            wait_until(lambda: jobs.counts()["dead"] == 300, "300 dead jobs")
            with pytest.raises(OutOfMemoryError):
                add_dead_jobs(1000)
            wait_until(lambda: jobs.counts()["dead"] == accepted, "every accepted job to be dead")
        assert "_warn_about_dead_jobs" in {record.funcName for record in caplog.records}  # The budget was applied.
        assert app.inspector().memory("default").dropped["dead"] == 0

        small.execute(
            "CONFIG", "SET", "maxmemory", str(used_bytes(small) - MIB)
        )  # The worker's buffers are free again.
        [finding] = [each for each in run("doctor")["checks"] if each["check"] == "retention"]
        assert (finding["level"], finding["facts"]["kind"]) == ("problem", "dead")
        run(finding["actions"][0].rpartition(": echomq ")[2], "--yes")
        assert task.enqueue("").is_new


@pytest.mark.parametrize("is_sync", [True, False])
async def test_new_producer_drops_records_to_fit_its_backlog(small: RealServer, is_sync: bool) -> None:
    async with EchoMQ(small.url) as app:
        dead, done, *_ = await app.task(echo).aenqueue_many([(secrets.token_hex(25_000), not n) for n in range(40)])
        async with running_worker(Worker(app)):
            await wait_for_counts(app.ajobs("default"), completed=39)
        assert isinstance(await app.ajobs("default").get_result(done.job_id), Finished)
    small.execute("CONFIG", "SET", "maxmemory", str(used_bytes(small) - MIB // 2))
    async with EchoMQ(small.url) as app:

        async def enqueue(count: int) -> None:
            for payload in [b"x" * 50_000] * count:
                await (
                    asyncio.to_thread(app.jobs("q").enqueue, payload) if is_sync else app.ajobs("q").enqueue(payload)
                )

        await enqueue(40)
        with pytest.raises(OutOfMemoryError):
            await enqueue(200)
        assert await app.ajobs("default").get_result(done.job_id) == Gone(done.job_id)
        assert await app.ajobs("default").get_state(dead.job_id) == "dead"


async def test_eviction_ends_no_period_and_refills_no_bucket(small: RealServer) -> None:
    async with EchoMQ(small.url) as app:
        daily, jobs = app.task(unique=Unique(period=86_400))(echo), app.ajobs("default")
        await jobs.set_limits(rate="1/h")
        async with running_worker(Worker(app)):
            await (await daily.aenqueue("a")).aresult(60)
        small.execute("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", "1")
        await asyncio.to_thread(wait_until, lambda: "expires=0" in str(small.execute("INFO", "keyspace")), "eviction")
        small.execute("CONFIG", "SET", "maxmemory", "0")
        assert [(await daily.aenqueue(text)).is_new for text in "ab"] == [False, True]
        assert getattr(await jobs.consumer.take(lease_ms=60_000, size=1), "jobs", None) == ()


def test_freeing_keeps_what_unfinished_jobs_depend_on() -> None:
    app = EchoMQ()
    plain, ordered = app.task(echo), app.task(limit=Limit(ordered=True))(discard)

    @app.task
    def parent(ctx: Context) -> str:
        result = ctx.wait_for("child", plain.node("a"))
        ctx.log("asleep")
        ctx.sleep("nap", 60)
        return result

    with memory_app(app) as test:
        holder, dead, waiting = ordered.enqueue("a", fails=True), plain.enqueue("a", fails=True), parent.enqueue()
        workflow = plain.node("b").enqueue()
        test.drain(raise_errors=False)
        state_of(app).session.sync.run(
            record_series(app.jobs("default").keys, {"t": b"2 1"}, at_ms=state_of(app).backend.sessions.now_ms())
        )
        before = app.inspector().memory("default").sizes
        for kind in RETAINED_KINDS:
            app.jobs("default").free_memory(kind)
        after = app.inspector().memory("default").sizes
        assert {kind for kind in RETAINED_KINDS if after[kind] < before[kind]} == {*RETAINED_KINDS} - {"results"}
        assert app.workflows("default").get(workflow.workflow_id) is None
        test.run_for(60)
        assert (holder.status().state, dead.status().state, waiting.result(0)) == ("dead", "absent", "a")


def test_doctor_names_the_task_whose_results_fill_the_server(small: RealServer) -> None:
    app = EchoMQ(small.url, history=False)
    render = app.task(name="render", queue="pdf")(echo)
    with app, Worker(app):
        for job in render.enqueue_many([(secrets.token_hex(100_000),)] * 20):
            job.result(60)
    small.execute("CONFIG", "SET", "maxmemory", str(int(used_bytes(small) / 0.95)))

    def run(*arguments: str) -> Any:
        return cli(" ".join([*arguments, "--url", small.url, "--json"]), code=None).data

    [finding] = [each for each in run("doctor")["checks"] if each["check"] == "retention"]
    assert (finding["level"], finding["facts"]["queue"], finding["facts"]["task"]) == ("problem", "pdf", "render")
    assert run("queue", "memory")["records"][0]["task"] == "render"
    before = used_bytes(small)
    assert "results" not in [row["kind"] for row in run("queue", "memory", "--free", "results", "--yes")["records"]]
    assert used_bytes(small) < before - MIB


async def test_job_sleeps_while_the_server_is_too_full_for_its_workflow(small: RealServer) -> None:
    async with EchoMQ(small.url) as app:
        child, jobs = app.task(echo), app.ajobs("default")

        @app.task(name="parent", max_attempts=1)
        async def parent(ctx: Context) -> str:
            if ctx.attempt == 1:
                small.execute("CONFIG", "SET", "maxmemory", "1")
            return await ctx.await_for("child", child.node("done"))

        handle = await parent.aenqueue()
        async with running_worker(Worker(app)):
            await wait_for_counts(jobs, scheduled=1, active=0)
            small.execute("CONFIG", "SET", "maxmemory", "0")
            await jobs.promote_now(handle.job_id)
            assert await handle.aresult(60) == "done"
