"""A queue's retention policy is stored with it, and binds every process that deletes."""

import secrets
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest

from echomq import Context, EchoMQ, Fail, Unique, Worker
from echomq._utils.errors import OutOfMemoryError
from echomq.app import state_of
from echomq.errors import InvalidOptionError, ValidationError
from echomq.features.queue_clients.purge_sync import shrink
from echomq.protocol.clock.calls import check_clock
from echomq.protocol.enqueue.calls import sweep_unique
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import purge, sweep_expired
from echomq.protocol.output.calls import sweep_output
from echomq.protocol.retention.calls import drop_failures, drop_records, index_results, list_failures, retention_policy
from echomq.protocol.retention.records import RetentionPolicy
from echomq.protocol.workflows.calls import sweep_workflows
from echomq.testing import memory_app
from echomq.wiring.enqueue_aio import create_retention
from echomq.workflows import chain
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import eventually, running_worker, wait_for_counts

MIB = 2**20
DAY = 86_400
KEYS = QueueKeys("default")


@pytest.fixture
def small() -> Iterator[RealServer]:
    with valkey_server(exclusive=True) as server:
        server.execute("CONFIG", "SET", "maxmemory", str(25 * MIB), "maxmemory-policy", "noeviction")
        yield server


async def charge(text: str = "") -> None:
    raise Fail("declined")


async def fill(app: EchoMQ) -> None:
    for _ in range(200):
        await app.ajobs("backlog").enqueue(b"x" * 200_000)


@pytest.mark.slow
async def test_no_other_process_drops_the_dead_jobs_that_a_queue_keeps(small: RealServer) -> None:
    budget = 25 * MIB // 3
    small.execute("CONFIG", "SET", "maxmemory", "0")  # With a limit, the budget drops no dead jobs at all.
    async with EchoMQ(small.url, retention={"payments": {"failed": "forever", "budget_bytes": budget}}) as app:
        await app.task(queue="payments")(charge).aenqueue_many([(secrets.token_hex(10_000),)] * 451)
        async with running_worker(Worker(app)):
            await wait_for_counts(app.ajobs("payments"), dead=451)
    async with EchoMQ(small.url, retention={"reports": {"budget_bytes": budget}}) as other:

        async def has_dropped() -> bool:
            return (await other.ainspector().memory("reports")).dropped["dead"] > 0

        await other.task(queue="reports")(charge).aenqueue_many([(secrets.token_hex(50_000),)] * 65)
        async with running_worker(Worker(other)):
            await eventually(has_dropped)
        small.execute("CONFIG", "SET", "maxmemory", str(25 * MIB))
        with pytest.raises(OutOfMemoryError, match="not dropped"):
            await fill(other)
        with pytest.raises(ValidationError):
            await other.ajobs("payments").free_memory("dead")
        assert (await other.ajobs("payments").counts())["dead"] == 451


@pytest.mark.slow
@pytest.mark.parametrize("retention", [timedelta(days=30), None])
async def test_backlog_drops_no_failed_workflows(
    small: RealServer, retention: timedelta | None, caplog: pytest.LogCaptureFixture
) -> None:
    async with EchoMQ(small.url) as app:
        task = app.task(charge)
        handles = [await task.node(secrets.token_hex(10_000)).aenqueue(retention=retention) for _ in range(20)]

        async def have_failed() -> bool:
            return {(await handle.astatus()).state for handle in handles} == {"failed"}

        async with running_worker(Worker(app)):
            await eventually(have_failed)
        with pytest.raises(OutOfMemoryError, match="workflows"):
            await fill(app)
        assert await have_failed()
    assert "queue default" in caplog.messages[-1]


async def test_policy_follows_releases_and_returns_after_a_loss(
    small: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.wiring.declarations._INTERVAL_MS", 50)
    async with (
        EchoMQ(small.url, retention={"*": {"failed": 1}}) as old,
        EchoMQ(small.url, retention={"default": {"failed": "forever"}}) as new,
    ):
        connections = state_of(old).session.aio

        async def is_new() -> bool:
            return await connections.run(retention_policy(KEYS)) == RetentionPolicy("forever")

        for app in (old, new):
            app.task(charge)
        async with running_worker(Worker(old)):
            await old.task_by_name(next(iter(old.registry)).name).aenqueue()
            await wait_for_counts(old.ajobs("default"), dead=1)
            assert await connections.run(retention_policy(KEYS)) == RetentionPolicy(1000)
        async with running_worker(Worker(new)):
            await eventually(is_new)
            await create_retention(connections, None).store_policy(KEYS, RetentionPolicy(1000))
            assert await is_new()
            small.execute("FLUSHALL")
            await eventually(is_new)


async def test_no_queue_shrinks_the_budget_of_another(small: RealServer) -> None:
    async with EchoMQ(small.url) as app:
        connections = state_of(app).session.aio
        retention, node = create_retention(connections, None), await connections.node_for(KEYS.base)
        await app.ajobs("tiny").enqueue(b"")
        await app.task(charge).aenqueue()
        await retention.store_policy(QueueKeys("tiny"), RetentionPolicy(None, MIB))
        assert await retention.read_budget(node, 8 * MIB) == MIB
        async with running_worker(Worker(app)):
            await wait_for_counts(app.ajobs("default"), dead=1)
        assert await retention.read_budget(node, 8 * MIB) == 8 * MIB
        await retention.store_policy(KEYS, RetentionPolicy(None, 2 * MIB))
        assert await retention.read_budget(node, 8 * MIB) == 2 * MIB


def test_failures_are_dropped_in_the_order_of_failure_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    app = EchoMQ()
    task = app.task(name="charge")(charge)
    with memory_app(app) as test:
        late = task.options(delay=60).enqueue()
        kept, workflow = task.node().enqueue(retention=DAY), task.node().enqueue(name="checkout")
        early = task.options(delay=30).enqueue(secrets.token_hex(50_000))
        test.run_for(61, raise_errors=False)
        caplog.clear()
        assert shrink(state_of(app).session.sync, KEYS, "dead", 50_000) == 4
        assert (early.status().state, late.status().state, kept.status().state) == ("absent", "dead", "failed")
        assert app.inspector().memory("default").dropped["dead"] == 4
    for name, dropped_id in (("charge", early.job_id), ("checkout", workflow.workflow_id)):
        assert any(name in line and str(dropped_id) in line for line in caplog.messages)


def test_scripts_keep_what_was_selected_before_a_retry_or_a_policy() -> None:
    with memory_app(app := EchoMQ()) as test:
        job, run = app.task(charge).enqueue(), state_of(app).session.sync.run
        test.run_for(1, raise_errors=False)
        selected = run(list_failures(KEYS, "dead")).failures
        app.jobs("default").reprocess(job.job_id)
        test.run_for(1, raise_errors=False)
        run(drop_failures(KEYS, selected, keep_bytes=0))
        selected = run(list_failures(KEYS, "dead")).failures
        run(retention_policy(KEYS, RetentionPolicy(60_000)))
        run(drop_failures(KEYS, selected, keep_bytes=0))
        run(purge(KEYS, age_ms=0))
        assert (len(selected), job.status().state) == (1, "dead")


@pytest.mark.parametrize(("options", "days"), [({}, 90), ({"failed": 2 * DAY}, 2)])
def test_failed_workflow_lasts_as_long_as_a_dead_job(options: Any, days: int) -> None:
    with memory_app(app := EchoMQ(retention={"default": options})) as test:
        test.enable_expiry()
        workflow = app.task(charge).node().enqueue()
        test.run_for(days * DAY - 1, raise_errors=False)
        assert workflow.status().state == "failed"
        test.run_for(2)
        assert app.workflows("default").get(workflow.workflow_id) is None


@pytest.mark.parametrize("own_period", [None, DAY])
def test_retrying_a_node_restarts_the_retention_of_its_workflow(own_period: int | None) -> None:
    app, broken = EchoMQ(retention={"default": {"failed": DAY}}), [True]

    @app.task
    def encode() -> None:
        if broken:
            raise Fail("no codec")

    @app.task
    def publish() -> str:
        return "published"

    with memory_app(app) as test:
        test.enable_expiry()
        workflow = chain(encode.node(), publish.node()).enqueue(retention=own_period)
        test.run_for(DAY - 60, raise_errors=False)
        broken.clear()
        jobs = app.jobs("default")
        jobs.pause()
        assert app.bulk().retry("state:dead").changed == 1
        test.run_for(3600)
        jobs.resume()
        test.drain()
        assert workflow.result(0) == "published"


def test_workflow_stays_if_a_node_is_retried_just_before_the_drop() -> None:
    with memory_app(app := EchoMQ()) as test:
        run = state_of(app).session.sync.run
        workflow = app.task(charge).node().enqueue()
        test.drain(raise_errors=False)
        failures = run(list_failures(KEYS, "workflows")).failures
        test.run_for(1)
        assert app.bulk().retry("state:dead").changed == 1
        dropped = run(drop_failures(KEYS, failures, keep_bytes=0))
        assert dropped.examined == 1
        assert app.workflows("default").get(workflow.workflow_id) is not None


@pytest.mark.parametrize("options", ["forever", {"failed": 0}, {"failed": None}, {"dead": 1}, {"budget_bytes": 1}])
def test_ambiguous_policy_is_refused(options: Any) -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ(retention={"payments": options})


@pytest.mark.slow
def test_celery_declares_a_policy_in_its_transport_options() -> None:
    kombu = pytest.importorskip("kombu")
    from echomq.contrib.celery.broker import get_app  # noqa: PLC0415 - needs the extra

    connection = kombu.Connection(transport_options={"retention": {"mail": {"failed": timedelta(minutes=1)}}})
    connection.hostname = "redis://localhost"
    assert state_of(get_app(connection)).policy_of("mail") == RetentionPolicy(60_000)


def test_nothing_is_purged_if_the_clock_jumps_after_it_was_checked() -> None:
    app = EchoMQ()

    @app.task(unique=Unique(period=60))
    def report(ctx: Context) -> None:
        ctx.log("done")

    def delete_by_age(checked_ms: int) -> list[int]:
        return [
            run(purge(KEYS, age_ms=1000, checked_ms=checked_ms)).count,
            run(sweep_unique(KEYS, recheck_ms=1, checked_ms=checked_ms)),
            *(run(sweep(KEYS, checked_ms=checked_ms)) for sweep in (sweep_expired, sweep_output, sweep_workflows)),
        ]

    with memory_app(app) as test:
        run = state_of(app).session.sync.run
        test.enable_expiry()
        report.enqueue()
        app.task(charge).node().enqueue()
        test.drain(raise_errors=False)
        run(index_results(KEYS, "report", ["a"], size=1, ttl_ms=1000))
        before_ms = run(check_clock(KEYS)).now_ms
        test.clock.advance(DAY)
        assert not any(delete_by_age(before_ms))
        assert all(delete_by_age(run(check_clock(KEYS)).now_ms))


@pytest.mark.parametrize("is_declared_first", [True, False])
def test_workflow_lasts_as_long_as_its_dead_job_in_another_queue(is_declared_first: bool) -> None:
    app = EchoMQ()

    @app.task
    def prepare() -> str:
        return "order"

    def keep_payments(days: int) -> None:
        state_of(app).session.sync.run(retention_policy(QueueKeys("payments"), RetentionPolicy(days * DAY * 1000)))
        test.drain()

    with memory_app(app) as test:
        test.enable_expiry()
        if is_declared_first:
            keep_payments(100)
        workflow = chain(prepare.node(), app.task(queue="payments")(charge).node()).enqueue()
        test.drain(raise_errors=False)
        keep_payments(100)
        app.jobs("default").free_memory("dead")
        test.run_for(99 * DAY)
        assert workflow.status().state == "failed"
        test.run_for(2 * DAY)
        assert app.workflows("default").get(workflow.workflow_id) is None


async def test_worker_reports_a_policy_that_it_does_not_declare(
    small: RealServer, caplog: pytest.LogCaptureFixture
) -> None:
    async with EchoMQ(small.url, retention={"declared": {"failed": "forever"}}) as app:
        run, kept = state_of(app).session.aio.run, RetentionPolicy("forever")
        policies = {"declared": kept, "reset": RetentionPolicy(), "never": None, "default": kept}
        for queue, policy in policies.items():
            await run(retention_policy(QueueKeys(queue), policy))

        async def has_warned() -> bool:
            return "retention={'default': {}}" in caplog.text

        app.task(charge)
        async with running_worker(Worker(app, [*policies])):
            await eventually(has_warned)
        assert caplog.text.count("retention={") == 1
        assert await run(retention_policy(KEYS)) == kept


async def render(size: int) -> str:
    return secrets.token_hex(size)


@pytest.mark.slow
async def test_enqueue_fails_rather_than_drop_kept_results(small: RealServer, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "echomq.retention")
    async with EchoMQ(small.url, retention={"pdf": {"keep_results": True}}) as app:
        kept = await app.task(name="pdf", queue="pdf")(render).aenqueue_many([(100_000,)] * 20)
        dropped = await app.task(name="preview")(render).aenqueue_many([(100_000,)] * 3)
        async with running_worker(Worker(app)):
            results = [await job.aresult(60) for job in kept]
            await wait_for_counts(app.ajobs("default"), completed=3)
        async with EchoMQ(small.url) as other:
            with pytest.raises(OutOfMemoryError, match="results"):
                await fill(other)
            assert "queue pdf (results)" in caplog.messages[-1]
            with pytest.raises(ValidationError):
                await other.ajobs("pdf").free_memory("results")
            await state_of(other).session.aio.run(drop_records(QueueKeys("pdf"), "results", keep_bytes=0))
        assert [await job.aresult(60) for job in kept] == results
        counts = [(await app.ainspector().memory(queue)).dropped for queue in ("pdf", "default")]
        assert [(each["results"], each["history"]) for each in counts] == [(0, 20), (3, 3)]
    assert all(any("preview" in line and str(job.job_id) in line for line in caplog.messages) for job in dropped)


@pytest.mark.parametrize("died_in_order", [True, False])
def test_scan_for_the_earliest_failures_ends_once_they_are_known(
    small: RealServer, died_in_order: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.features.queue_clients.purge_sync._MAX_CANDIDATES", 30)
    fill_dead = """for i = 1, 1000 do
        local id = string.format('JOB0N%09d', i)
        redis.call('ZADD', KEYS[1] .. 'dead', 0, id)
        redis.call('HSET', KEYS[1] .. 'job:' .. id, 'state', 'dead', 'attempts', 1, 'died_at', ARGV[1] + i * ARGV[2])
    end"""
    small.execute("EVAL", fill_dead, "1", KEYS.base.decode(), *(("1000", "1") if died_in_order else ("9e12", "-1")))
    with EchoMQ(small.url) as app:
        runner, count = Mock(wraps=state_of(app).session.sync), 20 if died_in_order else 100
        size = app.inspector().memory("default").sizes["dead"]
        assert shrink(runner, KEYS, "dead", size - size * count // 1000) == count
        last, kept = (count, count + 1) if died_in_order else (1001 - count, 1000 - count)
        assert [app.jobs("default").get_state(f"JOB0N{i:09}") == "dead" for i in (last, kept)] == [False, True]
        assert (runner.run.call_count < 5) is died_in_order
