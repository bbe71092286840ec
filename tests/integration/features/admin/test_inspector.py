"""The inspector on the in-memory server and on every topology, with and without shards."""

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from echomq import EchoMQ, Rate, Worker
from echomq.app import state_of
from echomq.features.admin.inspection.queues import sum_scheduled
from echomq.protocol import Claimed, Taken
from echomq.testing import memory_app
from tests.support.servers import RealServer
from tests.support.topologies import cluster_deployment, sentinel_deployment
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, reported_job, running_worker

QUEUE = "mail"
HOUR_MS = 3_600_000
_namespaces = (f"inspect{number}" for number in itertools.count())


@pytest.fixture(
    scope="module", params=["memory", "standalone", "cluster", pytest.param("sentinel", marks=pytest.mark.extended)]
)
def url(request: pytest.FixtureRequest) -> Iterator[str | None]:
    with ExitStack() as stack:
        if request.param == "cluster":
            yield stack.enter_context(cluster_deployment(primaries=3, replicas=0)).url
        elif request.param == "sentinel":
            yield stack.enter_context(sentinel_deployment()).url
        else:
            yield None if request.param == "memory" else request.getfixturevalue("server").url


@pytest.fixture(params=[1, 3], ids=["unsharded", "sharded"])
def app(request: pytest.FixtureRequest, url: str | None) -> Iterator[EchoMQ]:
    created = EchoMQ(url, queue=QUEUE, namespace=next(_namespaces), shards={QUEUE: request.param})
    with memory_app(created) if url is None else created:
        yield created


def payload(task: str) -> bytes:
    return b'{"task": "%b"}' % task.encode()


def take_all(app: EchoMQ) -> list[Claimed]:
    verdicts = [shard.consumer.take(lease_ms=HOUR_MS, size=1000) for shard in app.jobs(QUEUE).shards()]
    return [job for verdict in verdicts if isinstance(verdict, Taken) for job in verdict.jobs]


def bury(app: EchoMQ, task: str, errors: list[str]) -> None:
    jobs = app.jobs(QUEUE)
    jobs.enqueue_many([payload(task)] * len(errors))
    for job, error in zip(take_all(app), errors, strict=True):
        jobs.consumer.bury(job.job_id, job.token, error=error)


def pages(read: Callable[..., Any], *args: object, **options: object) -> list[Any]:
    found = [read(*args, **options)]
    while found[-1].cursor is not None:
        found.append(read(*args, cursor=found[-1].cursor, **options))
    return found


def test_runnable_counts_lanes_but_nothing_paused(app: EchoMQ) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    jobs.enqueue_many([b"x"] * 501, lane="acme")
    jobs.enqueue_many([b"x"] * 7, lane="suspended")
    app.lanes(QUEUE).pause("suspended")
    now_ms = state_of(app).backend.sessions.now_ms()
    jobs.enqueue_at(b"x", at_ms=now_ms - HOUR_MS)
    jobs.enqueue_at(b"x", at_ms=now_ms + HOUR_MS)

    backlog, info = inspector.backlog(QUEUE), inspector.queue_info(QUEUE)
    assert (backlog.pending, backlog.pending_in_lanes, backlog.runnable, backlog.is_complete) == (508, 508, 501, True)
    assert backlog.oldest_wait == pytest.approx(3600, abs=600)
    assert [(lane.lane, lane.pending) for lane in backlog.largest_lanes] == [("acme", 501), ("suspended", 7)]
    assert (sum_scheduled(info), info.due, info.lanes, info.shards, info.paused) == (2, 1, 2, len(jobs.shards()), False)

    jobs.pause()
    assert (inspector.backlog(QUEUE).runnable, inspector.queue_info(QUEUE).paused) == (0, True)


def test_runnable_leaves_out_what_rate_limits_and_timed_pauses_hold_back(app: EchoMQ) -> None:
    jobs, lanes, inspector = app.jobs(QUEUE), app.lanes(QUEUE), app.inspector()
    for lane in ("free", "limited", "resting"):
        jobs.enqueue_many([b"x"] * 50, lane=lane)
    lanes.set_limits("limited", rate=Rate(3, 1, burst=5))
    lanes.pause_for("resting", duration_ms=HOUR_MS)
    assert inspector.backlog(QUEUE).runnable == 50 + (5 + 3)

    jobs.enqueue_many([b"x"] * 200)
    jobs.set_limits(rate="1/h")
    assert inspector.backlog(QUEUE).runnable == len(jobs.shards())
    jobs.pause_for(duration_ms=HOUR_MS)
    assert inspector.backlog(QUEUE).runnable == 1


def test_runnable_leaves_out_what_the_concurrency_of_lanes_holds_back(app: EchoMQ) -> None:
    jobs, lanes, inspector = app.jobs(QUEUE), app.lanes(QUEUE), app.inspector()
    for lane in ("default", "own", "unlimited"):
        jobs.enqueue_many([b"x"] * 20, lane=lane)
    lanes.set_limits("own", concurrency=5)
    assert inspector.backlog(QUEUE).runnable == 20 + 5 + 20
    jobs.set_limits(lane_concurrency=2)
    lanes.set_limits("unlimited", concurrency="unlimited")
    assert inspector.backlog(QUEUE).runnable == len(take_all(app)) == 2 + 5 + 20
    assert inspector.backlog(QUEUE).runnable == 0


def test_runnable_leaves_out_what_the_concurrency_of_the_queue_holds_back(app: EchoMQ) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    jobs.enqueue_many([b"x"] * 20, lane="acme")  # One shard has them all, and cannot borrow the slots of the others.
    jobs.set_limits(concurrency=6)
    assert inspector.backlog(QUEUE).runnable == len(take_all(app)) == 6 // len(jobs.shards())
    jobs.set_limits(concurrency=3)
    assert inspector.backlog(QUEUE).runnable == 0


def test_many_lanes_that_wait_for_their_rate_limits_need_one_worker(app: EchoMQ) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    jobs.set_limits(lane_rate="1/h")
    for number in range(10):
        jobs.enqueue_many([b"x"] * (2 + number % 2), lane=f"tenant{number}")
    assert inspector.backlog(QUEUE).runnable == 10
    running = take_all(app)
    assert inspector.backlog(QUEUE).runnable == 0
    for job in running:
        for shard in jobs.shards():
            shard.consumer.complete(job.job_id, job.token)
    assert inspector.backlog(QUEUE).runnable == 1


def test_due_jobs_need_one_worker_until_their_lanes_are_known(app: EchoMQ) -> None:
    jobs, inspector = app.jobs(QUEUE), app.inspector()
    jobs.set_limits(lane_concurrency=2)
    for _ in range(5):
        jobs.enqueue_at(b"x", at_ms=1, lane="acme")
    assert inspector.backlog(QUEUE).runnable == 1
    for shard in jobs.shards():
        shard.promote()
    assert inspector.backlog(QUEUE).runnable == 2


@pytest.mark.parametrize(("limit", "newest_first"), [(1, False), (4, True), (17, False)])
def test_pages_of_pending_jobs_cover_every_lane_once(app: EchoMQ, limit: int, newest_first: bool) -> None:
    jobs, expected = app.jobs(QUEUE), []
    for lane, count in ((None, 4), ("a", 4), ("ab", 1), ("b", 6), ("é", 2)):
        ids = [verdict.job_id for verdict in jobs.enqueue_many([b"x"] * count, lane=lane)]
        expected += ids[::-1] if newest_first else ids

    found = pages(app.inspector().jobs, f"queue:{QUEUE} state:pending", limit=limit, newest_first=newest_first)

    assert [job.record.job_id for page in found for job in page.jobs] == expected
    assert len(found) == -(-17 // limit)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 3])
def test_lanes_are_listed_by_name_before_those_with_only_settings(app: EchoMQ, limit: int) -> None:
    inspector = app.inspector()
    for lane in ("acme-2", "acme", "ac", "zoo", "acme-1"):
        app.jobs(QUEUE).enqueue(b"x", lane=lane)
    for lane in ("acme", "acme-0", "idle"):
        app.lanes(QUEUE).set_weight(lane, 5)

    found = [lane for page in pages(inspector.lanes, QUEUE, prefix="acme", limit=limit) for lane in page.lanes]

    assert [(lane.lane, lane.pending, lane.weight, lane.oldest_wait is None) for lane in found] == [
        ("acme", 1, 5, False),
        ("acme-1", 1, 1, False),
        ("acme-2", 1, 1, False),
        ("acme-0", 0, 5, True),
    ]
    assert (inspector.lane(QUEUE, "zoo").pending, inspector.lane(QUEUE, "z").oldest_wait) == (1, None)


def test_dead_jobs_are_retried_and_deleted_by_group(app: EchoMQ) -> None:
    inspector, bulk = app.inspector(), app.bulk()
    bury(app, "charge", [f"LookupError: order {number} not found\n  File x" for number in range(4)])
    bury(app, "charge", ["KeyError: 'email'"] * 2)
    bury(app, "refund", ["LookupError: order 9 not found"])

    (summary,) = inspector.scan_errors()
    assert [(group.task, group.error_type, group.message, group.count) for group in summary.groups] == [
        ("charge", "LookupError", "order … not found", 4),
        ("charge", "KeyError", "'email'", 2),
        ("refund", "LookupError", "order … not found", 1),
    ]
    orders, emails, refunds = summary.groups
    listed = inspector.jobs(f"group:{orders.key}").jobs
    assert tuple(job.record.job_id for job in listed) == orders.sample_ids

    assert bulk.remove(f"queue:{QUEUE}", dry_run=True).selected == 7
    assert bulk.retry(f"group:{orders.key}").changed == 4
    assert bulk.remove(f"group:{emails.key}").changed == 2
    assert [rest.groups for rest in inspector.scan_errors()] == [(refunds,)]
    assert inspector.backlog(QUEUE).pending == 4


async def test_why_follows_a_job_through_its_obstacles(app: EchoMQ) -> None:
    jobs, lanes, inspector = app.ajobs(QUEUE), app.alanes(QUEUE), app.ainspector()

    async def codes() -> list[str]:
        return [reason.code for reason in await inspector.why(job_id)]

    await jobs.enqueue(b"x", lane="acme")
    job_id = (await jobs.enqueue_in(b"x", delay_ms=HOUR_MS, lane="acme")).job_id
    assert await codes() == ["delayed"]
    await jobs.reschedule(job_id, at_ms=await state_of(app).backend.sessions.anow_ms() - HOUR_MS)
    assert await codes() == ["no_worker", "overdue"]
    await jobs.promote_now(job_id)
    assert await codes() == ["no_worker", "jobs_ahead"]
    await jobs.pause()
    await lanes.pause("acme")
    assert await codes() == ["queue_paused", "lane_paused", "jobs_ahead"]
    await jobs.resume()
    await lanes.resume("acme")
    await lanes.set_limits("acme", concurrency=1)
    await jobs.set_limits(concurrency=len(await jobs.shards()))
    (first,) = await asyncio.to_thread(take_all, app)
    assert await codes() == ["queue_limit", "lane_limit", "ready"]
    await jobs.consumer.complete(first.job_id, first.token)
    (job,) = await asyncio.to_thread(take_all, app)
    assert await codes() == ["running"]
    await jobs.consumer.retry(job_id, job.token, delay_ms=HOUR_MS, max_attempts=2, error="boom")
    assert await codes() == ["retry_backoff", "attempt_failed"]
    await jobs.remove(job_id)
    assert (await codes(), await inspector.job(job_id, queue=QUEUE)) == (["not_found"], None)


@pytest.mark.slow
async def test_why_uses_what_workers_report(server: RealServer) -> None:
    app, release = EchoMQ(server.url, queue=QUEUE, namespace=next(_namespaces)), asyncio.Event()
    inspector = app.ainspector()

    @app.task(name="block")
    async def block() -> None:
        await release.wait()

    async with asyncio.timeout(WAIT_TIMEOUT_S), app:
        running, waiting = await block.aenqueue(), await block.aenqueue()
        unknown = await app.ajobs(QUEUE).enqueue(payload("other"))
        async with running_worker(Worker(app, options=fast_options(concurrency=1, report_interval=0.5))):
            details = await reported_job(app, running.job_id)
            assert details.worker is not None
            assert (details.worker.tasks, details.lease_expires_at is None) == (("block",), False)
            assert (await inspector.why(waiting.job_id))[0].code == "workers_busy"
            assert (await inspector.why(unknown.job_id))[0].code == "unknown_task"
            release.set()
            await waiting.aresult()
        assert [reason.code for reason in await inspector.why(running.job_id)] == ["completed"]


def test_lanes_of_a_sharded_queue_are_listed_once(server: RealServer) -> None:
    namespace, names = next(_namespaces), [f"lane{number}" for number in range(6)]
    with EchoMQ(server.url, namespace=namespace, shards={QUEUE: 4}) as app:
        for name in names:
            app.jobs(QUEUE).enqueue_many([b"x"] * 2, lane=name)
            app.lanes(QUEUE).set_weight(f"idle-{name}", 2)
    with EchoMQ(server.url, namespace=namespace) as other:  # Does not declare the shards.
        inspector = other.inspector()
        listed = [(lane.lane, lane.pending) for page in pages(inspector.lanes, QUEUE, limit=4) for lane in page.lanes]
        assert sorted(listed) == sorted([(name, 2) for name in names] + [(f"idle-{name}", 0) for name in names])
        assert [lane.pending for lane in inspector.backlog(QUEUE).largest_lanes] == [2] * 6
        found = [
            job.record.lane
            for page in pages(inspector.jobs, f"queue:{QUEUE} state:pending", limit=5)
            for job in page.jobs
        ]
        assert found == sorted(names * 2)
