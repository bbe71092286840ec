"""What happens to the rows of the outbox between the commit and their deletion."""

import asyncio
import contextlib
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from unittest.mock import Mock

import msgspec
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.command import init, revision, upgrade
from alembic.config import Config
from alembic.migration import MigrationContext
from prometheus_client import CollectorRegistry

from echomq import Durability, EchoMQ, Limit, Middleware, Unique, Worker, WorkerOptions
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import ShardCountError
from echomq.app import state_of
from echomq.connector.options import ConnectionOptions
from echomq.engine.session.breaker import CircuitBreaker
from echomq.engine.session.retries import CapacityWait
from echomq.errors import ConnectionFailedError, DurabilityError, InvalidOptionError, InvalidTaskError, UsageError
from echomq.features.admin.inspection.queues import sum_scheduled
from echomq.features.transactions import producer, table
from echomq.features.transactions import worker as outbox_service
from echomq.features.transactions.relay import _describe_rejection
from echomq.features.transactions.rows import RowData
from echomq.features.transactions.sender import RowSender
from echomq.features.transactions.servers import USE_MARKER
from echomq.features.transactions.table import OutboxTable, Selection
from echomq.features.transactions.threads import RequestThread
from echomq.observability.prometheus import QueueCollector
from echomq.protocol import Cancelled, Gone
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.enqueue.calls import ENQUEUE
from echomq.protocol.keys import shared_key
from echomq.protocol.outbox.calls import RELAY, SEND_WINDOW_MS
from echomq.protocol.outbox.records import NotRelayed
from echomq.protocol.queries.records import StoredJob
from echomq.tasks import DiscardedJob
from echomq.workflows import chain
from tests.integration.features.transactions.shop import (
    ROWS,
    Alias,
    Base,
    OpenShop,
    Order,
    Recorder,
    Shop,
    findings,
    sqlite_only,
)
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.handles import shard_of
from tests.support.proxy import fault_proxy
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.topologies import cluster_deployment
from tests.support.workflows import advance_all


def marker_expiries(server: RealServer) -> list[Any]:
    with RawConnection(server.unix_path) as connection:
        keys: Any = connection.execute("KEYS", "*:relayed:*")
        names = [key.partition(b"}:") for key in keys]
        scores: list[Any] = [connection.execute("ZSCORE", base + b"}:expiries", name) for base, _, name in names]
        return [float(score or -1) for score in scores]


def test_relay_sends_what_the_producer_has_not(shop: Shop, server: RealServer) -> None:
    with shop.crashing_transaction():
        shop.ship.enqueue(1, note="é\U0001f600" * 30_000)  # More than a BLOB of MySQL holds.
        shop.ship.enqueue(2)
    assert shop.complete_jobs() == []

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([1, 2], [])
    assert [ttl > 0 for ttl in marker_expiries(server)] == [True, True]


@pytest.mark.parametrize(
    ("owner", "method"),
    [(RowSender, "send"), (OutboxTable, "mark_done"), (RowSender, "finish"), (OutboxTable, "delete")],
)
def test_completed_job_does_not_run_again_whenever_a_relay_dies(
    shop: Shop, server: RealServer, owner: type, method: str
) -> None:
    with shop.transaction():
        shop.ship.enqueue(1)
    assert shop.complete_jobs() == [1]

    with mock.patch.object(owner, method, side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        shop.relay()
    [row], [ttl] = shop.rows(), marker_expiries(server)
    assert ttl == -1 or row.state == "done"  # However long the row stays, its marker does.
    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([], [])
    assert marker_expiries(server)[0] > 0


@sqlite_only
def test_sender_that_stalls_until_the_marker_has_expired_is_refused(shop: Shop, server: RealServer) -> None:
    with mock.patch.object(RowSender, "send", autospec=True, side_effect=TimeoutError) as send, shop.transaction():
        shop.ship.enqueue(1)
    sender, rows, read_at_ms = send.call_args.args
    shop.relay()
    assert shop.complete_jobs() == [1]
    server.execute("DEL", shop.app.jobs("default").keys.relay_marker(rows[0].marker_id).decode())

    assert sender.send(rows, read_at_ms - SEND_WINDOW_MS - 60_000, is_durable=False) == [NotRelayed.LATE]
    assert shop.complete_jobs() == []


@sqlite_only
@pytest.mark.slow
def test_row_stays_until_its_durability_level_is_confirmed(open_shop: OpenShop) -> None:
    with valkey_server() as server:
        shop = open_shop(server.url, durability=Durability("replicated", timeout=0.05), enqueue_retry_timeout=0)
        with shop.transaction():
            shop.ship.enqueue(1)

        with pytest.raises(DurabilityError):  # The server has no replica.
            shop.relay()

        assert [row.state for row in shop.rows()] == ["pending"]
        assert marker_expiries(server) == [-1]


@sqlite_only
def test_server_without_replicas_is_not_asked_to_wait(shop: Shop, server: RealServer) -> None:
    with shop.transaction():
        shop.ship.enqueue(1)
    server.execute("CONFIG", "RESETSTAT")

    shop.relay()

    with RawConnection(server.unix_path) as connection:
        assert (shop.rows(), "cmdstat_wait" in str(connection.execute("INFO", "commandstats"))) == ([], False)


def test_claimed_rows_are_hidden_from_other_relays(shop: Shop) -> None:
    with shop.crashing_transaction():
        shop.ship.enqueue_many([shop.ship.message(number) for number in range(3)])
    [relay] = state_of(shop.app).backend.create_relays()

    with contextlib.closing(relay):
        batches = [relay._read_own(lambda rows: rows.claim(2, 600_000)) for _ in range(3)]

    assert [len(batch) for batch in batches] == [2, 1, 0]


@sqlite_only
def test_options_pass_through_unchanged(open_shop: OpenShop) -> None:
    direct, relayed = open_shop(namespace="direct"), open_shop(namespace="relayed")
    options: list[dict[str, Any]] = [
        {"priority": 5, "max_attempts": 2, "timeout": 3, "headers": {"a": "b"}},
        {"lane": "acme"},
        {"delay": 3600},
        {"unique": True, "lane": 7},
        {"tags": ["order:1"]},
    ]
    expected = [direct.ship.options(**each).enqueue(1) for each in options]
    with relayed.crashing_transaction():
        jobs = [relayed.ship.options(**each).enqueue(1) for each in options]
    direct.relay()
    assert len(relayed.rows()) == len(options)  # Each namespace relays its own.

    relayed.relay()

    for first, second in zip(expected, jobs, strict=True):
        stored = direct.app.jobs("default").get_job(first.job_id)
        assert isinstance(stored, StoredJob)
        copy = relayed.app.jobs("default").get_job(second.job_id)
        assert isinstance(copy, StoredJob)
        extra = dict(stored.extra)
        if b"delays" in extra:  # The duration is the same, but it ends later.
            extra[b"delays"] = b"3600000 %d" % (second.status().due_at_ms or 0)
        assert copy == msgspec.structs.replace(stored, job_id=second.job_id, extra=extra)
    assert [job.record.job_id for job in relayed.app.inspector().jobs("tag:order:1").jobs] == [jobs[-1].job_id]


@sqlite_only
def test_delayed_job_that_expires_keeps_its_window(shop: Shop) -> None:
    with shop.crashing_transaction():
        job = shop.ship.options(delay=3600, expires_in=5).enqueue(1)
    shop.relay()

    stored = shop.app.jobs("default").get_job(job.job_id)
    assert isinstance(stored, StoredJob)
    assert msgspec.json.decode(stored.payload or b"")["expires_at"] - 5000 == job.status().due_at_ms


@sqlite_only
def test_duplicate_of_a_unique_job_stays_one_after_the_holder_has_completed(shop: Shop) -> None:
    shop.app.add_middleware(recorder := Recorder())
    with shop.transaction():
        holder, duplicate = (shop.ship.options(unique=True).enqueue(1) for _ in range(2))
        own_id = duplicate.status().job_id
        with pytest.raises(UsageError):
            _ = duplicate.job_id
    assert (duplicate.job_id, duplicate.is_new) == (holder.job_id, False)
    assert b'"trace":"abc"' in getattr(shop.app.jobs("default").get_job(holder.job_id), "payload", b"")
    assert shop.complete_jobs() == [1]

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([], [])
    assert [(job.job_id, job.reason, job.detail) for job in recorder.discarded] == [
        (own_id, "duplicate", holder.job_id)
    ]


@sqlite_only
def test_chosen_id_is_a_duplicate_but_a_colliding_one_waits(shop: Shop) -> None:
    with shop.crashing_transaction():
        colliding = shop.ship.enqueue(1)
        shop.ship.options(job_id=colliding.job_id).enqueue(2)
    shop.ship.options(job_id=colliding.job_id).enqueue(3)

    shop.relay()
    assert ([row.failures for row in shop.rows()], shop.complete_jobs()) == ([1], [3])
    shop.relay()
    assert (shop.rows(), shop.complete_jobs()) == ([], [1])


@sqlite_only
def test_workflow_runs_once_even_after_it_has_been_deleted(shop: Shop) -> None:
    with shop.transaction():
        workflow = chain(shop.ship.node(1), shop.ship.node(2)).enqueue()
    with shop.crashing_transaction():
        chain(shop.ship.node(3)).enqueue()
    assert shop.complete_jobs() == [1]
    advance_all(shop.app.workflows("default"))
    assert shop.complete_jobs() == [2]
    advance_all(shop.app.workflows("default"))
    assert shop.app.workflows("default").delete(workflow.workflow_id)

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([3], [])


@sqlite_only
@pytest.mark.parametrize("declared", [1, 6])
def test_producer_with_another_shard_count_stores_no_row(open_shop: OpenShop, declared: int) -> None:
    open_shop(shards={"default": 3}).ship.enqueue(0)
    wrong = open_shop(shards={"default": declared})
    with pytest.raises(ShardCountError), wrong.transaction():
        wrong.ship.enqueue(1)
    assert wrong.rows() == []


@sqlite_only
def test_row_for_a_shard_that_does_not_exist_is_kept(open_shop: OpenShop) -> None:
    (correct := open_shop()).ship.enqueue(0)
    wrong = open_shop(shards={"default": 2})
    server_unavailable = mock.patch(
        "echomq.features.transactions.producer.OutboxProducer._is_paused", return_value=True
    )
    with server_unavailable, wrong.transaction():
        jobs = wrong.ship.enqueue_many([wrong.ship.message(number) for number in range(40)])

    correct.relay()

    assert [(row.job_id, row.failures) for row in correct.rows()] == [(job.job_id, 1) for job in jobs if shard_of(job)]


def test_later_transaction_does_not_overtake_one_with_the_same_key(shop: Shop) -> None:
    debounced = shop.ship.options(unique=Unique(debounce=3600), unique_key="a")
    with shop.crashing_transaction():
        first = debounced.enqueue(1)
        debounced.enqueue(2)
    with shop.transaction():
        debounced.enqueue(3)
        shop.ship.enqueue(4)
    assert (shop.complete_jobs(), sum_scheduled(shop.app.inspector().queue_info("default"))) == ([4], 0)
    shop.update_rows(
        ROWS.c.job_id == first.job_id, due_at_ms=SYSTEM_CLOCK.unix_ms() + 600_000
    )  # Another relay has claimed it.
    with contextlib.closing(state_of(shop.app).backend.create_relays()[0]) as relay:
        relay.step()
    assert [row.failures for row in shop.rows()] == [0, 0, 0]

    shop.relay()

    shop.app.jobs("default").promote_now(first.job_id)
    assert (shop.complete_jobs(), shop.rows()) == ([3], [])


def test_key_with_steady_traffic_catches_up_after_a_delay(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    debounced = shop.ship.options(unique=Unique(debounce=3600), unique_key="a")
    start_ms = SYSTEM_CLOCK.unix_ms()
    with shop.crashing_transaction():
        debounced.enqueue(0)
    shop.update_rows(due_at_ms=start_ms + 8_000)

    with contextlib.closing(state_of(shop.app).backend.create_relays()[0]) as relay:
        for second in range(1, 16):
            monkeypatch.setattr(table, "SYSTEM_CLOCK", mock.Mock(**{"unix_ms.return_value": start_ms + second * 1000}))
            with shop.transaction():
                debounced.enqueue(second)
            relay.step()

    assert shop.rows() == []


def test_producer_warns_if_nothing_relays(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def is_reported() -> bool:
        caplog.clear()
        with shop.transaction():
            shop.ship.enqueue(1)
        return "No worker has relayed" in caplog.text

    monkeypatch.setattr(producer, "CHECK_INTERVAL_S", 0)
    assert (is_reported(), is_reported()) == (False, False)
    shop.update_rows(created_at_ms=SYSTEM_CLOCK.unix_ms() - 3_600_000)
    assert is_reported()
    shop.relay()
    assert not is_reported()


@sqlite_only
def test_doctor_reports_that_nothing_relays(shop: Shop, server: RealServer) -> None:
    with shop.transaction():
        shop.ship.enqueue(1)

    assert findings(server) == {("problem", "used_ago")}
    for days, expected in ((1, {("note", "used_ago")}), (30, set())):
        key = shared_key("markers", None, USE_MARKER).decode()
        server.execute("ZADD", key, str(SYSTEM_CLOCK.unix_ms() - days * 86_400_000), USE_MARKER)
        assert findings(server) == expected


@pytest.mark.slow
async def test_ordered_task_can_be_a_node_or_have_a_schedule(shop: Shop) -> None:
    applied = []

    @shop.app.task(limit=Limit(ordered=True))
    def apply(number: int) -> None:
        applied.append(number)

    shop.app.every(3600, args=(0,))(apply)
    with shop.crashing_transaction():
        await apply.aenqueue(1)
        workflow = await chain(apply.node(2), apply.node(3)).aenqueue()
        await shop.app.aschedule("hourly", apply.message(0), every=3600)
    shop.relay()
    async with Worker(shop.app):
        await workflow.aresult(WAIT_TIMEOUT_S)

    assert [number for number in applied if number] == [1, 2, 3]
    assert await shop.app.aschedules("default").get("hourly") is not None
    await shop.app.aclose()


def test_ordered_jobs_run_in_the_order_of_their_commits(open_shop: OpenShop) -> None:
    shop, ran = open_shop(shards={"default": 2}), []

    @shop.app.task(limit=Limit(ordered=True, key="account"))
    def apply(account: str, number: int) -> None:
        ran.append(number)

    with shop.crashing_transaction():
        first, *_ = apply.enqueue_many([("acme", number) for number in range(3)])
    with shop.transaction():
        last = apply.enqueue("acme", 3)
        other = apply.enqueue("other", 9)
    shop.update_rows(
        ROWS.c.job_id == first.job_id, due_at_ms=SYSTEM_CLOCK.unix_ms() + 600_000
    )  # Another relay has claimed it.
    with contextlib.closing(state_of(shop.app).backend.create_relays()[0]) as relay:
        relay.step()
    assert (len(shop.rows()), last.status().awaits_relay, other.status().awaits_relay) == (4, True, False)

    shop.relay()

    with Worker(shop.app):
        last.result(60)
    assert [number for number in ran if number != 9] == [0, 1, 2, 3]


def test_relay_can_run_every_transition_that_enqueues_one_job() -> None:
    enqueues = {each for each in TRANSITIONS if each.retry == "resend_missing" and not each.more_args}
    assert {ENQUEUE} < enqueues <= set(RELAY.wraps)


def test_rejected_rows_are_kept_and_do_not_block_others(shop: Shop) -> None:
    shop.app.limits("full", max_backlog=1)
    with shop.crashing_transaction():
        corrupt, newer = shop.ship.enqueue(1), shop.ship.enqueue(2)
        _, too_many = (shop.ship.options(queue="full").enqueue(3) for _ in range(2))
        shop.ship.enqueue(4)
    data = msgspec.msgpack.decode(shop.rows()[1].data)
    data["calls"][0][0], data["new_field"] = "from_a_later_release", 1
    shop.update_rows(ROWS.c.job_id == newer.job_id, data=msgspec.msgpack.encode(data))
    shop.update_rows(ROWS.c.job_id == corrupt.job_id, data=b"\x00")

    shop.relay()

    assert shop.complete_jobs() == [4]
    assert [row.job_id for row in shop.rows()] == [corrupt.job_id, newer.job_id, too_many.job_id]
    assert all(row.failures == 1 and row.error and row.due_at_ms > row.created_at_ms for row in shop.rows())
    shop.app.jobs("full").purge()
    shop.relay()
    assert [(row.job_id, row.failures) for row in shop.rows()] == [(corrupt.job_id, 2), (newer.job_id, 2)]


def test_stored_format_is_stable() -> None:
    """Rows outlive the release that wrote them."""
    stored = b"\x82\xa5calls\x91\x93\xa7enqueue\x91\xc4\x01k\x91\xc4\x01a\xadhas_chosen_id\xc3"
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(stored, type=RowData)) == stored


@sqlite_only
def test_jobs_bypass_a_missing_table_which_is_reported(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    ordered = shop.app.task(name="ordered", limit=Limit(ordered=True))(shop.ship.definition.function)
    ROWS.drop(shop.engine)
    for number in (1, 2):
        with shop.transaction() as session:
            session.add(Order(id=number))
            shop.ship.enqueue(number)
    job = ordered.enqueue(3)

    with shop.transaction() as session:
        assert (len(session.scalars(sa.select(Order)).all()), shop.complete_jobs()) == (2, [1, 2, 3])
    assert job.cancel() == Gone(job.job_id)
    assert caplog.text.count("echomq_outbox does not exist") == 1


@pytest.mark.postgres
@pytest.mark.parametrize("database", ["postgresql"], indirect=True)
def test_jobs_bypass_a_table_that_the_user_may_not_use(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    with shop.transaction() as session:
        session.execute(sa.text("GRANT USAGE ON SCHEMA public TO PUBLIC; SET LOCAL ROLE pg_read_all_data"))
        shop.ship.enqueue(1)

    assert (shop.complete_jobs(), shop.rows()) == ([1], [])
    assert "may not use the table" in caplog.text


def test_ids_and_namespaces_that_differ_in_case_are_told_apart(open_shop: OpenShop) -> None:
    shop, other = open_shop(namespace="shop"), open_shop(namespace="Shop")
    with shop.crashing_transaction():  # So many ids in a row include all 62 last characters for one prefix.
        jobs = shop.ship.enqueue_many([(number,) for number in range(124)])
    counts = Counter(job.job_id.lower() for job in jobs)
    number, job = next((number, job) for number, job in enumerate(jobs) if counts[job.job_id.lower()] > 1)
    shop.update_rows(failures=1)

    with contextlib.closing(state_of(shop.app).backend.create_relays()[0]) as relay:
        selections = Selection([job.job_id]), Selection([each.job_id for each in jobs])
        assert [len(relay.select(each)) for each in selections] == [1, 124]
    other.relay()
    assert len(shop.rows()) == 124
    assert job.cancel() == Cancelled(job.job_id)
    shop.relay()
    assert shop.complete_jobs() == [each for each in range(124) if each != number]


@sqlite_only
def test_caller_waits_for_capacity_after_the_commit(shop: Shop) -> None:
    shop.app.limits("default", max_backlog=1)
    completed: list[int] = []
    next_delay_s = CapacityWait.next_delay_s

    def make_room(wait: CapacityWait) -> float | None:
        completed.extend(shop.complete_jobs())
        return next_delay_s(wait)

    with mock.patch.object(CapacityWait, "next_delay_s", make_room), shop.transaction():
        shop.ship.options(wait_for_capacity=WAIT_TIMEOUT_S).enqueue_many([(1,), (2,), (3,)])
    assert completed == [1, 2]
    with shop.transaction():
        shop.ship.options(wait_for_capacity=0.01).enqueue(4)

    assert shop.complete_jobs() == [3]
    shop.relay()
    assert (shop.complete_jobs(), shop.rows()) == ([4], [])


@sqlite_only
async def test_limited_task_cannot_be_enqueued_by_name(shop: Shop, open_shop: OpenShop) -> None:
    shop.app.task(name="ordered", limit=Limit(ordered=True))(shop.ship.definition.function)
    other = open_shop()
    task = other.app.task_by_name("ordered")

    async with shop.app, other.app, Worker(shop.app):
        await (await shop.ship.aenqueue(0)).aresult()  # The worker declares its tasks before it claims a job.
        with other.transaction(), pytest.raises(InvalidTaskError):
            await task.aenqueue(order_id=1)
        with pytest.raises(InvalidTaskError):
            await chain(task.node(order_id=1)).aenqueue()


@sqlite_only
@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.slow)])
def test_requests_succeed_while_the_server_is_down(
    open_shop: OpenShop, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "PAUSE_S", 600)
    with valkey_server(exclusive=True) as server:
        warm, cold = (open_shop(server.url, enqueue_retry_timeout=600) for _ in range(2))
        warm.ship.enqueue(0)
        assert warm.complete_jobs() == [0]
        monkeypatch.setattr(producer, "MAX_WAIT_S", 0.01)
        getattr(server, fault)()
        with mock.patch.object(RowSender, "send", autospec=True, side_effect=RowSender.send) as send:
            for number, shop in enumerate([warm, warm, cold]):
                with shop.transaction():
                    shop.ship.options(expires_in=3600).enqueue(number)
                    chain(shop.ship.node(10 + number)).enqueue()
        assert send.call_count <= 1
        server.thaw() if fault == "freeze" else server.start()

        (worker := open_shop(server.url)).relay()

        assert (sorted(worker.complete_jobs()), worker.rows()) == ([0, 1, 2, 10, 11, 12], [])
        for shop in (warm, cold, worker):
            shop.app.close()


async def test_jobs_outside_a_transaction_are_stored_while_the_server_is_down(
    open_shop: OpenShop, alias: Alias, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "MAX_WAIT_S", 0.01)
    down = open_shop(alias.url, enqueue_retry_timeout=0, connection=ConnectionOptions(reply_timeout=0.05))
    await asyncio.to_thread(down.ship.enqueue, 1)
    await down.ship.aenqueue(2)
    await chain(down.ship.node(3)).aenqueue()
    with pytest.raises(ConnectionFailedError):
        await down.ship.options(on_commit=False).aenqueue(4)
    await down.app.aclose()

    alias.enable()
    await asyncio.to_thread((worker := open_shop(alias.url)).relay)

    assert (sorted(await asyncio.to_thread(worker.complete_jobs)), worker.rows()) == ([1, 2, 3], [])


@sqlite_only
def test_concurrent_jobs_outside_a_transaction_share_the_check_of_the_server(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checks that queue up behind each other would take over a second, and so look like an outage."""
    shop.ship.enqueue(0)
    call = mock.create_autospec(RequestThread.call, side_effect=RequestThread.call)
    check = Mock(side_effect=lambda: wait_until(lambda: len(call.call_args_list) == 20))

    with monkeypatch.context() as patch, ThreadPoolExecutor(20) as pool:
        patch.setattr(RequestThread, "call", call)
        patch.setattr(CircuitBreaker, "check", check)
        [*pool.map(shop.ship.enqueue, range(1, 21))]

    assert (check.call_count, sorted(shop.complete_jobs()), shop.rows()) == (1, [*range(21)], [])


@sqlite_only
async def test_burst_of_async_jobs_in_an_outage_opens_one_database_connection(
    open_shop: OpenShop, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer, "MAX_WAIT_S", 0.01)
    connections: list[object] = []
    with fault_proxy(server.unix_path) as proxy:
        proxy.black_hole()
        down = open_shop(proxy.url, enqueue_retry_timeout=0, connection=ConnectionOptions(reply_timeout=0.05))
        sa.event.listen(down.engine.pool, "connect", lambda connection, _: connections.append(connection))
        await asyncio.gather(*map(down.ship.aenqueue, range(40)))
    await down.app.aclose()

    assert (len(connections), len(down.rows())) == (1, 40)


@sqlite_only
def test_commits_that_wait_for_a_send_share_the_next_one(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    outbox, batches, send = state_of(shop.app).backend.get_outbox(), [], RowSender.send
    assert outbox is not None

    def commit(number: int) -> None:
        with shop.transaction():
            shop.ship.enqueue(number)

    def send_slowly(sender: RowSender, rows: Any, *args: Any, **kwargs: Any) -> Any:
        batches.append(len(rows))
        wait_until(lambda: len(batches) > 1 or len(outbox._batches) == 2)
        return send(sender, rows, *args, **kwargs)

    commit(0)  # Leases a node id.
    monkeypatch.setattr(RowSender, "send", send_slowly)
    with ThreadPoolExecutor(3) as pool:
        first = pool.submit(commit, 1)
        wait_until(lambda: batches)
        assert [*pool.map(commit, [2, 3]), first.result()] == [None] * 3

    assert (batches, sorted(shop.complete_jobs())) == ([1, 2], [0, 1, 2, 3])


@sqlite_only
def test_event_is_published_once(open_shop: OpenShop) -> None:
    shop = open_shop(events=True)
    with shop.app.events("default") as events:
        with shop.transaction():
            first = shop.ship.options(lane="acme").enqueue(1)
        with shop.crashing_transaction():
            second = shop.ship.enqueue(2)
        shop.relay()
        received = [(event.job_id, event.task, event.lane) for event in islice(events, 2)]

    assert received == [(first.job_id, "ship", "acme"), (second.job_id, "ship", None)]


@pytest.mark.slow
@sqlite_only
def test_relays_to_the_shards_of_a_cluster(open_shop: OpenShop) -> None:
    with cluster_deployment(replicas=0) as cluster:
        shop = open_shop(cluster.url, shards={"default": 3})
        for start, transaction in ((0, shop.transaction), (15, shop.crashing_transaction)):
            with transaction():
                shop.ship.enqueue_many([shop.ship.message(start + number) for number in range(15)])
        shop.relay()
        assert sorted(order for shard in range(3) for order in shop.complete_jobs(shard)) == list(range(30))
        assert shop.rows() == []
        shop.app.close()


@pytest.mark.slow
@sqlite_only
def test_worker_relays_and_reports_to_the_exporter_and_the_doctor(
    shop: Shop, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outbox_service, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(outbox_service, "_STATUS_INTERVAL_S", 0)
    with shop.crashing_transaction():
        job, corrupt, stuck = (shop.ship.enqueue(number) for number in range(3))
    shop.update_rows(ROWS.c.job_id == corrupt.job_id, data=b"")
    shop.update_rows(
        ROWS.c.job_id == stuck.job_id,
        created_at_ms=SYSTEM_CLOCK.unix_ms() - 600_000,
        due_at_ms=SYSTEM_CLOCK.unix_ms() + 600_000,
    )
    registry = CollectorRegistry()

    def metric(name: str) -> float | None:
        return registry.get_sample_value(f"echomq_outbox_{name}")

    with contextlib.closing(EchoMQ(server.url)) as app, contextlib.closing(QueueCollector(app, cache=0)) as collector:
        registry.register(collector)
        assert (metric("errors"), findings(server)) == (None, set())
        with Worker(shop.app, options=WorkerOptions(report_interval=0.1)):
            wait_until(lambda: [metric(name) for name in ("pending_rows", "failed_rows", "errors")] == [2, 1, 0])
            wait_until(lambda: (metric("lag_seconds") or 0) >= 600)
            wait_until(lambda: findings(server) == {("problem", "failed"), ("problem", "lag")})
            assert job.result(60) == 0
            ROWS.drop(shop.engine)
            wait_until(lambda: metric("errors") == 1 and findings(server) == {("problem", "error")})
            ROWS.create(shop.engine)
            wait_until(lambda: findings(server) == {("ok", "lag")})


def test_commands_list_retry_and_drop_failed_jobs(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "outbox_shop", SimpleNamespace(app=shop.app))
    monkeypatch.setattr(sys, "path", sys.path.copy())
    shop.app.limits("default", max_backlog=1)
    shop.app.add_middleware(recorder := Recorder())
    with shop.transaction():
        _, retried, dropped = (shop.ship.enqueue(number) for number in range(3))
    shop.relay()
    with shop.crashing_transaction():
        waiting = shop.ship.enqueue(3)

    def run(arguments: str, **options: Any) -> Any:
        result = cli(f"outbox {arguments} --json --app outbox_shop:app", **options)
        shop.app.open()  # The command has closed it.
        return result

    assert [job["job_id"] for job in run("list").data["jobs"]] == [retried.job_id, dropped.job_id, waiting.job_id]
    assert [(job["task"], job["failures"]) for job in run("list --failed").data["jobs"]] == [("ship", 1)] * 2
    assert run("retry", code=1).data == {"sent": 0, "failed": 2}
    assert shop.complete_jobs() == [0]
    assert run(f"retry {retried.job_id}").data == {"sent": 1, "failed": 0}
    run(f"drop {waiting.job_id} --yes", code=3)
    assert run("drop --dry-run").data == {"would_drop": 1}
    assert run("drop", reply="n", code=None).prompts
    assert run("drop --yes").data == {"dropped": 1}
    assert ([row.job_id for row in shop.rows()], shop.complete_jobs()) == ([waiting.job_id], [1])
    assert [(job.job_id, job.reason) for job in recorder.discarded] == [(dropped.job_id, "not_sent")]
    ROWS.drop(shop.engine)
    run("list", code=1)


def test_drop_keeps_a_job_that_fails_during_its_prompt(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "outbox_shop", SimpleNamespace(app=shop.app))
    monkeypatch.setattr(sys, "path", sys.path.copy())
    shop.app.limits("default", max_backlog=1)
    shop.ship.enqueue(0)
    failed = []

    def fail_another(*_: object, **__: object) -> None:
        with shop.transaction():
            failed.append(shop.ship.enqueue(1).job_id)
        shop.relay()

    fail_another()
    monkeypatch.setattr("echomq.cli.commands.outbox.confirm", fail_another)
    assert cli("outbox drop --json --app outbox_shop:app").data == {"dropped": 1}
    assert [row.job_id for row in shop.rows()] == failed[1:]


@pytest.mark.slow
def test_alembic_generates_the_migration(server: RealServer, database: sa.URL, tmp_path: Path) -> None:
    config = Config(tmp_path / "alembic.ini")
    init(config, str(tmp_path / "migrations"))
    config = Config(tmp_path / "alembic.ini")
    config.set_main_option("sqlalchemy.url", database.render_as_string().replace("%", "%%"))
    env = tmp_path / "migrations" / "env.py"
    source = env.read_text().replace("fileConfig(config.config_file_name)", "pass")  # It would disable our loggers.
    env.write_text(
        source.replace("target_metadata = None", f"from {Base.__module__} import Base\ntarget_metadata = Base.metadata")
    )

    revision(config, "Add the echomq outbox", autogenerate=True)
    upgrade(config, "head")

    server.execute("FLUSHALL")
    shop = Shop(server.url, sa.create_engine(database, poolclass=sa.NullPool))
    with contextlib.closing(shop.app), shop.engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection), Base.metadata) == []
        with shop.crashing_transaction():
            shop.ship.enqueue(1, note="x" * 100_000)
        shop.relay()
        assert shop.complete_jobs() == [1]


def test_invalid_settings_of_the_relay_do_not_count_against_a_row() -> None:
    row = Mock(is_change=False)
    assert _describe_rejection(InvalidOptionError("credentials", None, "a password"), row) is None
    assert _describe_rejection(ShardCountError("mail", 3, 1), row) is not None


@sqlite_only
def test_slow_discard_hook_that_exits_stops_neither_jobs_nor_the_relay(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    entered, release = threading.Event(), threading.Event()

    class Faulty(Middleware):
        def on_discard(self, job: DiscardedJob) -> None:
            entered.set()
            release.wait(2 * WAIT_TIMEOUT_S)
            raise SystemExit

    monkeypatch.setattr(outbox_service, "POLL_INTERVAL_S", 0.02)
    shop.app.add_middleware(Faulty())
    with shop.crashing_transaction():
        for _ in range(2):
            shop.ship.options(unique=True, delay=3600).enqueue(1)
    shop.update_rows(due_at_ms=0)
    with Worker(shop.app):
        assert entered.wait(WAIT_TIMEOUT_S)
        assert shop.ship.enqueue(2).result(WAIT_TIMEOUT_S) == 2
        release.set()
        wait_until(lambda: not shop.rows())
