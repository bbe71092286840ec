"""Queues chosen per call, namespaces and lane names, with real workers."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from echomq import Context, EchoMQ, JobFailedError, JobId, JobState, ResultNotFoundError, Task, Worker
from echomq.app import state_of
from echomq.protocol import MoreToObliterate
from echomq.protocol.keys import LaneName
from tests.support.server_probe import ServerProbe
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


def define_where(app: EchoMQ, queue: str) -> Task[[], tuple[str | None, str, str | None]]:
    @app.task(name="where", queue=queue)
    async def where(ctx: Context) -> tuple[str | None, str, str | None]:
        return app.namespace, ctx.queue, ctx.lane

    return where


async def test_job_runs_on_the_queue_chosen_for_the_call(app: EchoMQ, queue: str) -> None:
    where, urgent = define_where(app, queue), f"{queue}-urgent"
    routed, unrouted = await where.options(queue=urgent).aenqueue(), await where.aenqueue()
    assert (routed.queue, unrouted.queue) == (urgent, queue)
    assert (await routed.astatus()).queue == urgent

    async with running_worker(Worker(app, urgent, options=fast_options())):
        assert await routed.aresult(WAIT_TIMEOUT_S) == (None, urgent, None)
    recreated = where.handle(str(routed.job_id), queue=urgent)
    assert recreated == routed
    assert await recreated.aresult(WAIT_TIMEOUT_S) == (None, urgent, None)
    assert (await unrouted.astatus()).state is JobState.PENDING


async def test_batch_can_mix_queues(app: EchoMQ, queue: str) -> None:
    where, other = define_where(app, queue), f"{queue}-other"
    routed = where.options(queue=other)
    items: list[Any] = [routed.message(), (), routed.options(delay=0.001).message(), where.message(), routed.message()]
    handles = [*await where.aenqueue_many(items), *await routed.aenqueue_many([(), ()])]

    async with running_worker(Worker(app, [queue, other], options=fast_options())):
        queues = [(await handle.aresult(WAIT_TIMEOUT_S))[1] for handle in handles]
    assert queues == [other, queue, other, queue, other, other, other]


async def test_schedule_is_stored_on_the_queue_of_its_message(app: EchoMQ, queue: str) -> None:
    other = f"{queue}-other"
    await app.aschedule("hourly", define_where(app, queue).options(queue=other).message(), every=3600)

    assert [[stored.name async for stored in app.aschedules(name).list_all()] for name in (queue, other)] == [
        [],
        ["hourly"],
    ]


@dataclass
class Receipt:
    user: str
    total: int


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
async def test_enqueue_by_name_from_an_application_without_the_task(
    server: RealServer, app: EchoMQ, queue: str, encoding: Any
) -> None:
    calls, user, now = [], UUID(int=1), datetime.now(UTC)

    @app.task(name="billing.charge", aliases=["charge"], queue=queue, encoding=encoding)
    def charge(ctx: Context, user_id: UUID, amount: Decimal, *, at: datetime | None = None) -> Receipt:
        calls.append((user_id, amount, at, ctx.lane))
        return Receipt("ada", int(amount))

    async with EchoMQ(server.url, queue=queue) as producer:
        job = await producer.task_by_name("billing.charge").options(lane=7).aenqueue(user, Decimal("2.50"), at=now)
        by_alias = await producer.task_by_name("charge").aenqueue_many([(str(user), "3")])
        assert (await job.astatus()).state is JobState.PENDING
        assert (await charge.handle(by_alias[0].job_id).astatus()).state is JobState.PENDING

        async with running_worker(Worker(app, options=fast_options())):
            assert await job.aresult(WAIT_TIMEOUT_S) == {"user": "ada", "total": 2}
            assert await charge.handle(by_alias[0].job_id).aresult(WAIT_TIMEOUT_S) == Receipt("ada", 3)
        assert (await producer.task_by_name("billing.charge").handle(job.job_id).astatus()).state is JobState.COMPLETED
    assert set(calls) == {(user, Decimal("2.50"), now, "7"), (user, Decimal(3), None, None)}


async def test_outcomes_of_a_job_enqueued_by_name(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue, version=2, max_attempts=1)
    async def check(number: int) -> None:
        if number < 0:
            raise ValueError(number)

    reference = app.task_by_name(check.name, queue=queue, version=2)
    async with running_worker(Worker(app, options=fast_options())):
        assert await (await reference.aenqueue(number=1)).aresult(WAIT_TIMEOUT_S) is None
        for argument, error in ((-1, "ValueError"), ("one", "number")):
            with pytest.raises(JobFailedError, match=error) as failure:
                await (await reference.aenqueue(argument)).aresult(WAIT_TIMEOUT_S)
            assert failure.value.attempts == 1
    with pytest.raises(ResultNotFoundError):
        await reference.handle(JobId.from_snowflake(1)).aresult(WAIT_TIMEOUT_S)


@pytest.mark.slow
async def test_namespaces_do_not_see_each_other(server: RealServer, app: EchoMQ, queue: str) -> None:
    name = f"{queue}-staging"
    async with (
        EchoMQ(server.url, environ={"ECHOMQ_NAMESPACE": name}) as staging,
        EchoMQ(server.url, namespace=f"{name}2", environ={"ECHOMQ_NAMESPACE": name}) as other,
    ):
        where = define_where(staging, queue)
        waiting = [await define_where(unrelated, queue).aenqueue() for unrelated in (app, other)]
        await staging.aschedule("hourly", where.message(), every=3600)
        await staging.alanes(queue).set_weight("acme", 3)
        await other.ajobs(f"{queue}-other").enqueue(b"")

        async with running_worker(Worker(staging, options=fast_options())):
            job = await where.options(lane="acme").aenqueue()
            assert await job.aresult(WAIT_TIMEOUT_S) == (name, queue, "acme")

        assert [(await handle.astatus()).state for handle in waiting] == [JobState.PENDING] * 2
        for unrelated in (app, other):
            assert (await unrelated.aschedules(queue).list()).schedules == ()
            assert (await unrelated.alanes(queue).get("acme")).weight == 1
            assert await unrelated.ahistory().get(job.job_id) is None
        record = await staging.ahistory().get(job.job_id)
        assert record is not None
        assert record.queue == queue
        assert await staging.ainspector().queues() == [queue]
        assert [found for found in await app.ainspector().queues() if f"{queue}-" in found] == []
        assert {name, f"{name}2"} <= set(await state_of(app).backend.aio.namespaces())


async def test_idle_worker_in_a_namespace_is_woken(server: RealServer, queue: str, probe: ServerProbe) -> None:
    async with EchoMQ(server.url, namespace="idle") as app:
        where = define_where(app, queue)
        async with running_worker(Worker(app, options=fast_options(poll_interval=3600))):
            await probe.wait_for_blocked(1)
            assert await (await where.aenqueue()).aresult(WAIT_TIMEOUT_S) == ("idle", queue, None)


async def test_lanes_that_resemble_keys_stay_separate(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    where, lanes, jobs = define_where(app, queue), app.alanes(queue), app.ajobs(queue)
    names = ["shop.example", "shop.example:42", "shop.example:pending", "g:shop.example", ":", "job:x", "a/b=c", "köln"]
    handles = {name: await where.options(lane=name).aenqueue() for name in names}
    await lanes.pause(names[0])
    assert {info.lane: info.depth async for info in lanes.list_all(limit=1)} == dict.fromkeys(names, 1)

    async with running_worker(Worker(app, options=fast_options())):
        assert [(await handles[name].aresult(WAIT_TIMEOUT_S))[2] for name in names[1:]] == names[1:]
    assert [await lanes.depth(name) for name in names] == [1] + [0] * (len(names) - 1)

    await where.aenqueue_many([where.options(lane=name).message() for name in names])
    await jobs.pause()
    verdict = await jobs.obliterate()
    while isinstance(verdict, MoreToObliterate):
        verdict = await jobs.obliterate(cursor=verdict.cursor)
    assert await probe.client.command("KEYS", jobs.keys.base + b"*") == []


@pytest.mark.parametrize("tenant", [0, UUID(int=42)], ids=["int", "uuid"])
async def test_primary_key_is_the_same_lane_as_its_string(app: EchoMQ, queue: str, tenant: LaneName) -> None:
    task, lanes = define_where(app, queue).options(lane=tenant), app.alanes(queue)
    await task.aenqueue()
    await task.aenqueue_many([(), ()])
    await app.ajobs(queue).enqueue(b"", lane=tenant)
    await app.ajobs(queue).enqueue_many([b""], lane=tenant)

    await lanes.set_limits(tenant, concurrency=2)
    info = await lanes.get(tenant)
    assert (info.lane, info.depth, info.limit) == (str(tenant), 5, 2)
    assert info == await lanes.get(str(tenant))
