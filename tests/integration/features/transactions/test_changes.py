"""Signals, cancellations and changes to workflows and schedules follow the transaction and pass through the outbox."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any
from unittest import mock

import psutil
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

from echomq import JobHandle, Limit
from echomq.app import state_of
from echomq.errors import InvalidNameError
from echomq.features.transactions import access
from echomq.features.transactions.producer import OutboxProducer
from echomq.protocol import Deferred
from echomq.protocol.schedules.records import StoredSchedule
from echomq.protocol.steps.records import SignalSent
from echomq.serialization.values import decode_stored_value
from tests.integration.features.transactions.shop import Alias, OpenShop, Shop, sqlite_only, with_async_driver

Request = tuple[Callable[[], object], Callable[[], object]]
"""Makes a change, and returns whether it has taken effect."""


def outage() -> Any:
    return mock.patch.object(OutboxProducer, "_is_paused", return_value=True)


def signals(job: JobHandle[Any]) -> list[object]:
    return [decode_stored_value(signal.value, "json") for signal in job.status().journal.signals]


def prepare(shop: Shop, change: str) -> Request:
    app, schedules = shop.app, shop.app.schedules("default")
    job, running, stopped = shop.ship.enqueue(1), shop.ship.node(2).enqueue(), shop.ship.node(3).enqueue()
    stopped.cancel()
    for name in ("on", "off"):
        app.schedule(name, shop.ship.message(4), every=3600)
    schedules.pause("off")

    def state(name: str) -> str:
        stored = schedules.get(name)
        return ("off" if stored.paused else str(stored.trigger)) if isinstance(stored, StoredSchedule) else "gone"

    requests: dict[str, Request] = {
        "signal": (lambda: job.signal("approved"), lambda: signals(job) == [None]),
        "cancel": (job.cancel, lambda: job.status().state == "cancelled"),
        "cancel workflow": (running.cancel, lambda: running.status().state == "cancelled"),
        "retry workflow": (stopped.retry, lambda: stopped.status().state == "running"),
        "every": (lambda: app.schedule("new", shop.ship.message(5), every=3600), lambda: state("new") == state("on")),
        "cron": (lambda: app.schedule("new", shop.ship.message(5), cron="7 8 * * *"), lambda: "7 8" in state("new")),
        "pause": (lambda: schedules.pause("on"), lambda: state("on") == "off"),
        "resume": (lambda: schedules.resume("off"), lambda: state("off") == state("on")),
        "remove": (lambda: schedules.remove("on"), lambda: state("on") == "gone"),
    }
    return requests[change]


@sqlite_only
@pytest.mark.parametrize("has_outbox", [False, True])
@pytest.mark.parametrize(
    "change", ["signal", "cancel", "cancel workflow", "retry workflow", "every", "cron", "pause", "resume", "remove"]
)
def test_change_follows_its_transaction(open_shop: OpenShop, change: str, has_outbox: bool) -> None:
    shop = open_shop(outbox=has_outbox, shards={"default": 3})
    request, has_effect = prepare(shop, change)
    with shop.transaction() as session:
        request()
        session.rollback()
    with shop.crashing_transaction():
        assert request() in (Deferred(), True)
        assert not has_effect()
    assert bool(has_effect()) != has_outbox
    shop.relay()
    assert (has_effect(), shop.rows()) == (True, [])


@pytest.mark.slow
@with_async_driver
def test_signal_that_is_committed_while_the_server_is_down_arrives_later(
    shop: Shop, open_shop: OpenShop, alias: Alias
) -> None:
    alias.enable()
    job = shop.ship.handle(open_shop(alias.url).ship.enqueue(1).job_id)
    alias.disable()
    cut_off = open_shop(alias.url)
    with mock.patch("echomq.features.transactions.producer.MAX_WAIT_S", 0.05), cut_off.transaction():
        cut_off.ship.handle(job.job_id).signal("approved", 1)
    assert cut_off.ship.handle(job.job_id).signal("approved", 2) == Deferred()
    assert job.signal("approved", 3) == Deferred()  # It must not overtake those.
    shop.relay()
    assert job.signal("approved", 4) == SignalSent(job.job_id)
    assert signals(job) == [1, 2, 3, 4]


@with_async_driver
async def test_async_signal_follows_the_named_session(shop: Shop, async_engine: AsyncEngine) -> None:
    async with AsyncSession(async_engine) as session:
        job = await shop.ship.options(on_commit=session).aenqueue(1)
        await job.asignal("approved", 1)
        await session.commit()
        await job.asignal("approved", 2, on_commit=session)
        await session.rollback()
    assert await asyncio.to_thread(signals, job) == [1]
    await asyncio.to_thread(shop.relay)
    assert await asyncio.to_thread(signals, job) == [1]


@sqlite_only
def test_relay_does_not_repeat_a_change_that_has_since_been_undone(shop: Shop) -> None:
    workflow = shop.ship.node(1).enqueue()
    with shop.transaction():
        workflow.cancel()
    assert workflow.retry(on_commit=False)
    shop.relay()
    assert workflow.status().state == "running"


@sqlite_only
def test_signal_waits_for_a_job_that_cannot_leave_the_outbox(shop: Shop) -> None:
    shop.app.limits("default", max_backlog=1)
    with shop.transaction():
        _, job = shop.ship.enqueue(1), shop.ship.enqueue(2)
        job.signal("approved")
    shop.relay()
    assert shop.complete_jobs() == [1]
    shop.relay()
    assert (signals(job), shop.rows()) == ([None], [])


@sqlite_only
def test_mistakes_are_reported(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    job = shop.ship.enqueue(1)
    shop.complete_jobs()
    with shop.transaction():
        with pytest.raises(InvalidNameError):
            job.signal("two words")
        job.signal("late")
    shop.relay()
    assert ([record.name for record in caplog.records], shop.rows()) == (["echomq.outbox"], [])


async def test_ordered_jobs_do_not_overtake_those_that_an_outage_has_stored(shop: Shop) -> None:
    @shop.app.task(limit=Limit(ordered=True, key="account"))
    def apply(order_id: int, account: int = 1) -> None: ...

    with outage():
        await apply.aenqueue(1)
    await asyncio.to_thread(apply.enqueue, 2)
    await apply.options(on_commit=False).aenqueue(3)
    await apply.aenqueue(4, account=2)
    assert await asyncio.to_thread(shop.complete_jobs) == [4]
    await asyncio.to_thread(shop.relay)
    assert await asyncio.to_thread(shop.complete_jobs) == [1, 2, 3]
    await shop.app.aclose()


@pytest.mark.postgres
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_relay_replaces_a_connection_that_has_gone_silent(shop: Shop) -> None:
    [relay] = state_of(shop.app).backend.create_relays()
    with contextlib.closing(relay):
        relay.step()
        with shop.crashing_transaction() as session:
            shop.ship.enqueue(1)
            others = "backend_type = 'client backend' AND pid <> pg_backend_pid() ORDER BY backend_start DESC"
            backend = psutil.Process(session.scalar(sa.text(f"SELECT pid FROM pg_stat_activity WHERE {others}")))
        backend.suspend()
        try:
            with mock.patch.object(access, "TIMEOUT_S", 1), pytest.raises(TimeoutError):
                relay.step()
            relay.step()
            assert shop.complete_jobs() == [1]
        finally:
            backend.resume()


@sqlite_only
def test_commit_leaves_most_of_many_changes_to_the_relays(shop: Shop) -> None:
    job = shop.ship.enqueue(1)
    with shop.transaction():
        for number in range(9):
            job.signal("approved", number)
    assert len(signals(job)) == 3
    shop.relay()
    assert signals(job) == [*range(9)]
