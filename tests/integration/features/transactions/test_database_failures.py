"""Outside a transaction, the database matters as little as possible."""

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from echomq import Unique
from echomq.app import state_of
from echomq.errors import ConnectionFailedError
from echomq.features.transactions import access
from echomq.features.transactions.producer import OutboxProducer
from echomq.protocol import Cancelled, Gone
from tests.integration.features.transactions.shop import Shop, only_on, sqlite_only


def record_connections(shop: Shop) -> list[Any]:
    opened: list[Any] = []
    sa.event.listen(shop.engine.pool, "connect", lambda connection, _: opened.append(connection))
    return opened


@contextlib.contextmanager
def database_down(shop: Shop) -> Iterator[None]:
    shop.app.close()  # Closes the outbox's connection.
    shop.app.open()
    with mock.patch.object(shop.engine.dialect, "connect", side_effect=sqlite3.OperationalError("connection refused")):
        yield


async def test_debounced_jobs_share_one_connection(shop: Shop) -> None:
    opened, debounced = record_connections(shop), shop.ship.options(unique=Unique(debounce=3600), unique_key="a")

    for number in range(50):
        await debounced.aenqueue(number)
    await asyncio.gather(*map(debounced.aenqueue, range(50)))

    assert len(opened) == 1
    await shop.app.aclose()


@only_on("postgresql")
@pytest.mark.parametrize("is_server_down", [False, True])
def test_connection_that_the_database_has_closed_is_replaced(shop: Shop, is_server_down: bool) -> None:
    opened, ordered = record_connections(shop), shop.add_ordered_task()
    ordered.enqueue(1)
    with shop.engine.connect() as connection:
        connection.execute(sa.select(sa.func.pg_terminate_backend(opened[0].info.backend_pid, 60_000)))

    with mock.patch.object(OutboxProducer, "_is_paused", return_value=is_server_down):
        (shop.ship if is_server_down else ordered).enqueue(2)

    assert len(shop.rows()) == is_server_down
    shop.relay()
    assert shop.complete_jobs() == [1, 2]


@sqlite_only
def test_calls_that_are_safe_without_the_database_are_made(shop: Shop) -> None:
    job, elsewhere, workflow = (
        shop.ship.enqueue(1),
        shop.ship.options(queue="b").enqueue(2),
        shop.ship.node(3).enqueue(),
    )

    with database_down(shop):
        assert (job.cancel(), job.cancel()) == (Cancelled(job.job_id), Gone(job.job_id))
        assert shop.ship.handle(elsewhere.job_id).cancel() == Cancelled(elsewhere.job_id)
        assert (workflow.cancel(), job.status().state) == (True, "cancelled")
        shop.ship.enqueue(4)
        with mock.patch.object(OutboxProducer, "_is_paused", return_value=True):  # The server has just recovered.
            shop.ship.enqueue(5)

    assert shop.complete_jobs() == [4, 5]


@sqlite_only
def test_calls_that_could_overtake_or_miss_a_row_raise(shop: Shop) -> None:
    ordered, job = shop.add_ordered_task(), shop.ship.enqueue(1)
    with shop.crashing_transaction():
        unsent = shop.ship.enqueue(2)
    calls: list[Callable[[], object]] = [
        lambda: ordered.enqueue(3),
        lambda: shop.ship.options(unique=Unique(debounce=1)).enqueue(4),
        lambda: job.signal("paid"),
        lambda: shop.app.schedules("default").pause("nightly"),
        lambda: unsent.result(1),
        lambda: shop.app.handle(unsent.job_id).status(),
        unsent.cancel,
        unsent.status,
    ]

    with database_down(shop):
        for call in calls:
            with pytest.raises(ConnectionFailedError, match="connection refused"):
                call()

    shop.relay()
    assert shop.complete_jobs() == [1, 2]


@only_on("postgresql", "mariadb")
def test_relay_leaves_no_connection_waiting_for_a_locked_table(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access, "STATEMENT_TIMEOUT_S", 1)
    lock, waiting = {
        "postgresql": ("", "pg_locks WHERE NOT granted"),
        "mysql": ("WRITE", "information_schema.processlist WHERE state LIKE 'Waiting for table%%'"),
    }[shop.engine.name]
    [relay], job = state_of(shop.app).backend.create_relays(), shop.ship.enqueue(1)

    with contextlib.closing(relay), shop.engine.connect() as holder, ThreadPoolExecutor(1) as pool:
        holder.exec_driver_sql(f"LOCK TABLE echomq_outbox {lock}")
        for _ in range(2):
            with pytest.raises(DBAPIError):
                relay.step()
        assert holder.exec_driver_sql(f"SELECT COUNT(*) FROM {waiting}").scalar() == 0
        assert pool.submit(job.cancel).result() == Cancelled(job.job_id)
        holder.invalidate()
