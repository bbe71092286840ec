"""The handles of jobs and workflows whose rows have been committed, but not sent."""

import asyncio
import contextlib
from typing import Any
from unittest import mock

import pytest

from echomq import JobHandle, Unique, Worker
from echomq.errors import ResultNotFoundError, ResultTimeoutError, ValidationError
from echomq.features.transactions.deferred import RowOutcome
from echomq.features.transactions.producer import OutboxProducer
from echomq.features.transactions.table import OutboxTable
from echomq.protocol import Cancelled, Gone, Locked
from echomq.protocol.steps.records import SignalSent
from echomq.workflows import chain
from tests.integration.features.transactions.shop import OpenShop, Order, Recorder, Shop, sqlite_only


def leave_rows(shop: Shop, count: int = 1) -> list[JobHandle[int]]:
    with shop.crashing_transaction():
        return [shop.ship.enqueue(number) for number in range(count)]


def test_cancelled_job_is_never_sent(shop: Shop, open_shop: OpenShop) -> None:
    [job], other = leave_rows(shop), open_shop()
    other.app.add_middleware(recorder := Recorder())

    with other.transaction() as session:  # On SQLite, this keeps other connections from writing.
        session.add(Order(id=1))
        session.flush()
        verdicts = [other.ship.handle(job.job_id).cancel("refunded", on_commit=False) for _ in range(2)]

    assert verdicts == [Cancelled(job.job_id), Gone(job.job_id)]
    assert [(each.job_id, each.detail) for each in recorder.discarded] == [(job.job_id, "refunded")]
    with pytest.raises(ResultNotFoundError):
        job.result(60)
    shop.relay()
    assert (job.status().state, shop.complete_jobs(), shop.rows()) == ("absent", [], [])


@sqlite_only
def test_cancelling_keeps_the_order_of_the_other_rows(shop: Shop) -> None:
    debounced = shop.ship.options(unique=Unique(debounce=3600), unique_key="a")
    with shop.crashing_transaction():
        first, second = debounced.enqueue(1), debounced.enqueue(2)
    assert second.cancel() == Cancelled(second.job_id)
    with shop.transaction():
        debounced.enqueue(3)

    shop.relay()
    shop.relay()

    shop.app.jobs("default").promote_now(first.job_id)
    assert (shop.complete_jobs(), shop.rows()) == ([3], [])


@sqlite_only
async def test_other_requests_send_the_row_once(shop: Shop) -> None:
    signalled, inspected, awaited, streamed = await asyncio.to_thread(leave_rows, shop, 4)

    assert isinstance(await signalled.asignal("approved"), SignalSent)
    assert (await inspected.astatus()).state == "pending"
    with pytest.raises(ResultTimeoutError):
        await awaited.aresult(0)
    async with contextlib.aclosing(streamed.aevents()) as stream:
        events: Any = stream
        assert (await anext(events)).status.state == "pending"
        assert await asyncio.to_thread(shop.complete_jobs) == [0, 1, 2, 3]
        assert [event.status.state async for event in events][-1].is_terminal
    await asyncio.to_thread(shop.relay)
    assert await asyncio.to_thread(shop.complete_jobs) == []
    await shop.app.aclose()


@sqlite_only
def test_id_alone_finds_work_whose_row_was_not_sent(shop: Shop, open_shop: OpenShop) -> None:
    with shop.crashing_transaction():
        job, cancelled, workflow = shop.ship.enqueue(1), shop.ship.enqueue(2), chain(shop.ship.node(3)).enqueue()
        holder, duplicate = (shop.ship.options(unique=True).enqueue(4) for _ in range(2))
    web = open_shop().app

    assert web.handle(job.job_id).status().state == "pending"
    assert web.handle(cancelled.job_id).cancel() == Cancelled(cancelled.job_id)
    with mock.patch.object(OutboxProducer, "send_stored", return_value=RowOutcome.WAITING):
        assert web.handle(holder.job_id).status().awaits_relay
        assert web.handle(workflow.workflow_id).status().awaits_relay
    assert web.handle(workflow.workflow_id).status().state == "awaiting_children"

    shop.relay()
    shop.relay()
    assert (shop.rows(), web.handle(duplicate.job_id).status().job_id) == ([], holder.job_id)
    assert sorted(shop.complete_jobs()) == [1, 3, 4]


@sqlite_only
def test_history_finds_a_job_whose_row_was_not_sent(shop: Shop) -> None:
    [job] = leave_rows(shop)

    record = shop.app.history().get(job.job_id, queues=iter(["default"]))

    assert (record and record.state, shop.complete_jobs()) == ("pending", [0])


@sqlite_only
def test_request_is_repeated_if_a_relay_has_just_deleted_the_row(shop: Shop) -> None:
    [job] = leave_rows(shop)

    def find_too_late(*_: object) -> list[object]:
        shop.relay()
        return []

    with mock.patch.object(OutboxTable, "find", find_too_late):
        assert job.cancel() == Cancelled(job.job_id)

    assert shop.complete_jobs() == []


@sqlite_only
def test_handle_of_another_task_does_not_cancel_the_row(shop: Shop) -> None:
    [job] = leave_rows(shop)

    with pytest.raises(ValidationError, match="belongs to task"):
        shop.app.task_by_name("refund").handle(job.job_id).cancel()

    assert shop.complete_jobs() == [0]


@sqlite_only
def test_handle_of_a_duplicate_reaches_the_existing_job(shop: Shop) -> None:
    with shop.crashing_transaction():
        holder, duplicate = (shop.ship.options(unique=True).enqueue(1) for _ in range(2))

    assert [job.status().job_id for job in (holder, duplicate)] == [holder.job_id] * 2
    shop.relay()
    assert (shop.rows(), duplicate.status().job_id) == ([], holder.job_id)


@sqlite_only
def test_row_that_a_full_queue_refuses(shop: Shop) -> None:
    shop.app.limits("default", max_backlog=1)
    with shop.transaction():
        _, waiting, cancelled = (shop.ship.enqueue(number) for number in range(3))

    status = waiting.status()
    assert (status.state, status.reasons[0].code) == ("pending", "awaiting_relay")
    assert (waiting.signal("approved"), cancelled.cancel()) == (Locked(waiting.job_id), Cancelled(cancelled.job_id))
    with pytest.raises(ResultTimeoutError, match="waiting in the outbox"):
        waiting.result(0.01)
    assert shop.complete_jobs() == [0]
    shop.relay()
    assert (shop.complete_jobs(), shop.rows()) == ([1], [])


@pytest.mark.slow
@sqlite_only
def test_results_do_not_need_a_relay(shop: Shop, open_shop: OpenShop) -> None:
    with shop.crashing_transaction():
        job, workflow = shop.ship.enqueue(1), chain(shop.ship.node(2)).enqueue()

    with Worker(open_shop(outbox=False).app):
        assert (job.result(60), shop.app.workflow_handle(workflow.workflow_id).result(60)) == (1, 2)


@sqlite_only
def test_workflow_handles_send_the_row(shop: Shop) -> None:
    with shop.crashing_transaction():
        inspected, cancelled, retried = (chain(shop.ship.node(number)).enqueue() for number in range(3))

    assert (inspected.status().state, cancelled.cancel(), retried.retry()) == ("running", True, False)

    shop.relay()
    assert shop.complete_jobs() == [0, 2]


@sqlite_only
@pytest.mark.parametrize("knows_queue", [True, False])
def test_result_of_a_workflow_times_out_while_its_row_is_refused(shop: Shop, knows_queue: bool) -> None:
    with shop.crashing_transaction():
        workflow = chain(shop.ship.node(1)).enqueue()
    handle = workflow if knows_queue else shop.app.workflow_handle(workflow.workflow_id)

    with (
        mock.patch.object(OutboxProducer, "send_stored", return_value=RowOutcome.WAITING),
        pytest.raises(ResultTimeoutError),
    ):
        handle.result(0.01)
