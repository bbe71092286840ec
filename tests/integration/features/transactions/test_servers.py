"""A row is only sent to the server of its producer, under whichever address that server has."""

import contextlib
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from echomq import Worker, WorkerOptions
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import state_of
from echomq.engine.session.connections import ServerAddress
from echomq.features.transactions import producer
from echomq.features.transactions import worker as outbox_service
from echomq.features.transactions.relay import Relay
from echomq.features.transactions.servers import tag_of
from echomq.features.transactions.table import UNRELAYED_AFTER_MS, OutboxStatus
from echomq.protocol import Gone
from tests.integration.features.transactions.shop import ROWS, Alias, OpenShop, Recorder, Shop, findings, sqlite_only
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until


@pytest.fixture
def laptop(open_shop: OpenShop, server: RealServer) -> Shop:
    """Another deployment with the same database."""
    return open_shop(f"{server.url}?db=1")


@pytest.fixture
def relay(shop: Shop) -> Iterator[Relay]:
    """A relay that keeps running."""
    with contextlib.closing(state_of(shop.app).backend.create_relays()[0]) as relay:
        yield relay


def leave_rows(shop: Shop, *numbers: int) -> list[Any]:
    with shop.crashing_transaction():
        return shop.ship.enqueue_many([(number,) for number in numbers])


def server_of(shop: Shop) -> str:
    return tag_of(state_of(shop.app).session.address)


def tag(url: str | None, home: str = "/state") -> str:
    return tag_of(ServerAddress(url, home=Path(home), environ={}))


def test_relay_leaves_the_rows_of_another_server_alone(shop: Shop, laptop: Shop) -> None:
    leave_rows(laptop, *range(250))  # More than a relay reads at once.
    before = laptop.rows()
    leave_rows(shop, 1000)

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([1000], before)
    laptop.relay()
    laptop.relay()
    assert (laptop.complete_jobs(), shop.complete_jobs(), shop.rows()) == ([*range(250)], [], [])


def test_rows_of_another_server_count_neither_for_order_nor_for_lag(shop: Shop, laptop: Shop, relay: Relay) -> None:
    ordered, foreign = shop.add_ordered_task(), laptop.add_ordered_task()
    with laptop.crashing_transaction():
        foreign.enqueue(0)
    shop.update_rows(created_at_ms=SYSTEM_CLOCK.unix_ms() - 120_000)
    assert relay.status() == OutboxStatus()

    outside = ordered.enqueue(1)
    with shop.transaction():
        inside = ordered.enqueue(2)
    assert all(hasattr(shop.app.jobs("default").get_job(job.job_id), "payload") for job in (outside, inside))
    with shop.crashing_transaction():
        ordered.enqueue(3)
    assert len(shop.rows()) == 3
    relay.step()
    assert (len(shop.rows()), laptop.complete_jobs()) == (1, [])


@sqlite_only
def test_handle_does_not_send_the_row_of_another_server(shop: Shop, laptop: Shop) -> None:
    [job] = leave_rows(shop, 1)
    handle = laptop.ship.handle(job.job_id)

    assert (handle.status().state, handle.cancel()) == ("absent", Gone(job.job_id))

    shop.relay()
    assert (shop.complete_jobs(), laptop.complete_jobs()) == ([1], [])


def test_rows_without_a_tag_belong_to_every_server(shop: Shop, laptop: Shop) -> None:
    leave_rows(laptop, 1)
    shop.update_rows(marker_id="0123456789abcdef" * 2)

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([1], [])


def test_rows_under_two_addresses_arrive_in_order(shop: Shop, open_shop: OpenShop, alias: Alias) -> None:
    alias.enable()
    web = open_shop(alias.url)
    ordered, elsewhere = shop.add_ordered_task(), web.add_ordered_task()
    with web.crashing_transaction():
        elsewhere.enqueue(1)
    with shop.transaction():
        ordered.enqueue(2)
    ordered.enqueue(3)
    assert shop.complete_jobs() == []

    shop.relay()

    assert (shop.complete_jobs(), shop.rows()) == ([1, 2, 3], [])


@sqlite_only
def test_rows_of_an_outage_arrive_after_the_url_has_changed(
    open_shop: OpenShop, alias: Alias, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a worker has ever reached the server under the old address."""
    alias.enable()
    open_shop(alias.url).relay()
    alias.disable()
    with monkeypatch.context() as patch:
        patch.setattr(producer, "MAX_WAIT_S", 0.01)
        leave_rows(open_shop(alias.url, enqueue_retry_timeout=0), 1)

    (worker := open_shop()).relay()

    assert (worker.complete_jobs(), worker.rows()) == ([1], [])


@sqlite_only
def test_rows_arrive_after_the_server_has_come_back_empty(
    shop: Shop, relay: Relay, open_shop: OpenShop, server: RealServer, alias: Alias
) -> None:
    alias.enable()
    leave_rows(web := open_shop(alias.url), 0)
    relay.step()
    leave_rows(shop, 1)
    leave_rows(web, 2)
    server.execute("FLUSHALL")

    open_shop().relay()  # A new worker only knows its own address.
    assert shop.complete_jobs() == [1]
    relay.step()
    assert (shop.complete_jobs(), shop.rows()) == ([2], [])


@sqlite_only
def test_rows_of_an_unknown_address_arrive_once_its_producer_reaches_the_server(
    shop: Shop, relay: Relay, open_shop: OpenShop, alias: Alias, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(producer, "MAX_WAIT_S", 0.01)
        leave_rows(open_shop(alias.url, enqueue_retry_timeout=0), 1)
    relay.step()
    assert shop.complete_jobs() == []
    alias.enable()
    open_shop(alias.url).ship.enqueue(2)

    relay.step()

    assert (sorted(shop.complete_jobs()), shop.rows()) == ([1, 2], [])


@sqlite_only
def test_address_is_recorded_as_soon_as_a_full_server_has_room(
    shop: Shop, open_shop: OpenShop, server: RealServer, alias: Alias
) -> None:
    alias.enable()
    (web := open_shop(alias.url)).app.open()
    server.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        with web.transaction():
            web.ship.enqueue(1)
    finally:
        server.execute("CONFIG", "SET", "maxmemory", "0")
    with web.transaction():
        web.ship.enqueue(2)

    shop.relay()

    assert (sorted(shop.complete_jobs()), shop.rows()) == ([1, 2], [])


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("valkey://web:a@cache.internal", "rediss://worker:b@Cache.Internal.:6379/0?socket_timeout=5", True),
        ("valkey+sentinel://a,b/main", "valkey+sentinel://b,a/main/0", True),
        ("valkey://localhost", "valkey://127.0.0.1", True),
        ("valkey://cache/0", "valkey://cache/1", False),
        ("valkey://cache:6379", "valkey://cache:6380", False),
        ("valkey+sentinel://a,b/main", "valkey+sentinel://a,b/staging", False),
    ],
)
def test_tag_only_depends_on_where_the_server_is(first: str, second: str, is_same: bool) -> None:
    assert (tag(first) == tag(second)) is is_same


def test_local_address_has_another_tag_on_each_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    local = [None, "valkey://localhost", "valkey://127.0.0.2", "valkey://[::1]", "unix:///run/valkey.sock"]
    urls = [*local, "valkey://cache"]
    before = [*map(tag, urls)]
    assert tag(None, "/other") != tag(None)

    monkeypatch.setattr(socket, "gethostname", lambda: "another machine")

    assert [url for url, earlier in zip(urls, before, strict=True) if tag(url) != earlier] == local


def test_status_counts_the_rows_that_nobody_relays(shop: Shop, laptop: Shop, relay: Relay) -> None:
    _, claimed, *_ = leave_rows(laptop, 1, 2, 3)
    shop.update_rows(created_at_ms=SYSTEM_CLOCK.unix_ms() - UNRELAYED_AFTER_MS)
    shop.update_rows(ROWS.c.job_id == claimed.job_id, due_at_ms=SYSTEM_CLOCK.unix_ms())
    leave_rows(laptop, 4)

    assert relay.status() == OutboxStatus(unrelayed={server_of(laptop): 2})


@pytest.mark.slow
@sqlite_only
@pytest.mark.sample(one_in=1)
def test_doctor_reports_the_rows_that_nobody_relays(
    shop: Shop, laptop: Shop, server: RealServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(outbox_service, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(outbox_service, "_STATUS_INTERVAL_S", 0)
    leave_rows(laptop, 1)
    shop.update_rows(created_at_ms=0)

    with Worker(shop.app, options=WorkerOptions(report_interval=0.1)):
        wait_until(lambda: findings(server) == {("ok", "lag"), ("problem", "server", "unrelayed")})
        laptop.relay()
        wait_until(lambda: findings(server) == {("ok", "lag")})

    assert caplog.text.count("for another server") == 1


def test_commands_adopt_or_drop_the_rows_of_another_server(
    shop: Shop, laptop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "outbox_shop", SimpleNamespace(app=shop.app))
    monkeypatch.setattr(sys, "path", sys.path.copy())
    shop.app.add_middleware(recorder := Recorder())
    ordered, other, own = laptop.add_ordered_task(), server_of(laptop), server_of(shop)
    with laptop.crashing_transaction():
        ordered.enqueue_many([(number,) for number in range(3)])
    leave_rows(shop, 9)

    def run(arguments: str, **options: Any) -> Any:
        result = cli(f"outbox {arguments} --json --app outbox_shop:app", **options)
        shop.app.open()  # The command has closed it.
        return result

    assert [job["server"] for job in run("list").data["jobs"]] == [other, other, other, own]
    for refused, code in (
        (f"retry --server {own}", 2),
        (f"drop --server {own}", 2),
        ("retry --server ''", 2),
        ("retry --server 00000000", 3),
    ):
        run(f"{refused} --yes", code=code)
    assert run(f"retry --server {other.upper()} --dry-run").data == {"would_send": 3}
    assert run(f"retry --server {other}", reply="n", code=None).prompts
    with monkeypatch.context() as patch:  # A row that arrives during the prompt has not been confirmed.
        patch.setattr("echomq.cli.commands.outbox.confirm", lambda *_, **__: leave_rows(laptop, 4))
        assert run(f"retry --server {other}").data == {"sent": 3, "failed": 0}
    assert shop.complete_jobs() == [0, 1, 2]

    shop.relay()
    assert shop.complete_jobs() == [9]
    assert run(f"drop --server {other} --yes").data == {"dropped": 1}
    assert (shop.rows(), shop.complete_jobs(), recorder.discarded) == ([], [], [])
