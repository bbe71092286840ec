"""A transaction that commits without the outbox commits with it, and its jobs follow its data."""

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from echomq.app import state_of
from echomq.features.transactions import producer, threads
from echomq.features.transactions.sender import RowSender
from echomq.features.transactions.table import OutboxTable
from tests.integration.features.transactions.shop import ROWS, Order, Shop, create_engine, only_on, sqlite_only
from tests.support.servers import RealServer


@contextlib.contextmanager
def transaction(shop: Shop, level: str) -> Iterator[Session]:
    with Session(shop.engine.execution_options(isolation_level=level)) as session, session.begin():
        yield session


def orders(shop: Shop) -> list[int]:
    with shop.engine.connect() as connection:
        return list(connection.scalars(sa.select(Order.id).order_by(Order.id)))


def execute(shop: Shop, *statements: str) -> None:
    with shop.engine.begin() as connection:
        for statement in statements:
            connection.exec_driver_sql(statement)


@only_on("postgresql", "mariadb")
def test_serializable_transactions_with_their_own_keys_all_commit(shop: Shop) -> None:
    ordered, barrier = shop.add_ordered_task(), threading.Barrier(4)

    def place_orders(thread: int) -> None:
        try:
            for number in range(thread, 240, 4):
                with transaction(shop, "SERIALIZABLE") as session:
                    session.execute(sa.insert(Order).values(id=number))
                    ordered.enqueue(number, note=f"key {thread}")
                    barrier.wait(60)
        except BaseException:
            barrier.abort()
            raise

    with ThreadPoolExecutor(4) as pool:
        [*pool.map(place_orders, range(4))]

    assert orders(shop) == sorted(shop.complete_jobs()) == [*range(240)]


@only_on("postgresql")
def test_serializable_transaction_that_has_only_read_does_not_abort_another(shop: Shop) -> None:
    """With a write of its own, the reader would make `pivot` fail."""
    execute(shop, "CREATE TABLE stock (id integer)")
    engine = shop.engine.execution_options(isolation_level="SERIALIZABLE")
    with engine.connect() as pivot, engine.connect() as writer:
        pivot.execute(sa.text("SELECT * FROM stock"))
        with transaction(shop, "SERIALIZABLE") as reader:
            reader.execute(sa.select(Order))
            writer.execute(sa.text("INSERT INTO stock VALUES (1)"))
            writer.commit()
            shop.ship.options(on_commit=reader).enqueue(1)
        pivot.execute(sa.insert(Order).values(id=2))
        pivot.commit()

    assert (orders(shop), shop.complete_jobs()) == ([2], [1])


@only_on("postgresql", "mariadb")
def test_job_follows_a_row_that_is_newer_than_its_snapshot(shop: Shop) -> None:
    ordered, lock = shop.add_ordered_task(), sa.select(Order).where(Order.id == 0).with_for_update()
    execute(shop, "INSERT INTO orders VALUES (0)")

    def commit_first() -> None:
        with shop.crashing_transaction() as session:
            session.execute(lock)
            ordered.enqueue(1)

    with transaction(shop, "REPEATABLE READ") as session, ThreadPoolExecutor(1) as pool:
        session.execute(sa.select(Order))
        pool.submit(commit_first).result()
        session.execute(lock)
        ordered.enqueue(2)
    shop.relay()

    assert shop.complete_jobs() == [1, 2]


def test_transaction_reads_no_rows(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer, "CHECK_INTERVAL_S", 0)
    ordered, statements = shop.add_ordered_task(), list[str]()
    sa.event.listen(shop.engine, "before_cursor_execute", lambda *event: statements.append(event[2]))

    with shop.transaction():
        ordered.enqueue(1).signal("paid")

    assert [each for each in statements if "FROM echomq_outbox" in each and not each.endswith("1 = 0")] == []
    assert shop.complete_jobs() == [1]


@sqlite_only
def test_ordered_job_is_left_to_the_relay_if_the_database_fails_after_the_commit(shop: Shop) -> None:
    ordered = shop.add_ordered_task()
    with shop.crashing_transaction():
        ordered.enqueue(1)

    with mock.patch.object(OutboxTable, "link", side_effect=OSError), shop.transaction():
        ordered.enqueue(2)
        shop.ship.enqueue(3)

    assert shop.complete_jobs() == [3]
    shop.relay()
    assert shop.complete_jobs() == [1, 2]


def test_ordered_job_is_sent_if_no_other_connection_has_the_table(server: RealServer) -> None:
    server.execute("FLUSHALL")
    shop = Shop(server.url, create_engine(sa.URL.create("sqlite", database=":memory:")))
    with contextlib.closing(shop.app):
        with shop.transaction():
            shop.add_ordered_task().enqueue(1)

        assert shop.complete_jobs() == [1]
    shop.engine.dispose()


@only_on("mariadb")
@pytest.mark.parametrize("is_rolled_back", [True, False])
def test_job_follows_its_order_after_a_caught_conflict(shop: Shop, is_rolled_back: bool) -> None:
    """A changed row ends the transaction, and a lock timeout only ends the statement."""
    execute(shop, "CREATE TABLE stock (id integer PRIMARY KEY, count integer)", "INSERT INTO stock VALUES (1, 0)")
    update = sa.text("UPDATE stock SET count = count + 1")
    with shop.engine.connect() as other, transaction(shop, "REPEATABLE READ") as session:
        session.execute(sa.text("SET innodb_snapshot_isolation = ON, innodb_lock_wait_timeout = 0"))
        session.execute(sa.text("SELECT * FROM stock"))
        session.execute(sa.insert(Order).values(id=1))
        shop.ship.enqueue(1)
        other.execute(update)
        if is_rolled_back:
            other.commit()
        with pytest.raises(DBAPIError, match="1020" if is_rolled_back else "1205"):
            session.execute(update)
    shop.relay()

    assert orders(shop) == shop.complete_jobs() == ([] if is_rolled_back else [1])


@only_on("postgresql")
@pytest.mark.parametrize(
    ("statement", "warning"),
    [
        ("GRANT USAGE ON SEQUENCE echomq_outbox_id_seq TO PUBLIC", None),
        ("SELECT 1", "USAGE on the sequence"),
        (
            "GRANT USAGE ON echomq_outbox_id_seq TO PUBLIC; ALTER TABLE echomq_outbox ENABLE ROW LEVEL SECURITY",
            "may not",
        ),
    ],
)
def test_role_with_the_privileges_of_the_table_commits(
    shop: Shop, caplog: pytest.LogCaptureFixture, statement: str, warning: str | None
) -> None:
    grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON orders, echomq_outbox TO PUBLIC"
    execute(shop, "GRANT USAGE ON SCHEMA public TO PUBLIC", grant, statement)

    with shop.transaction() as session:
        session.execute(sa.text("SET LOCAL ROLE pg_monitor"))
        session.add(Order(id=1))
        shop.ship.enqueue(1)

    assert (orders(shop), shop.complete_jobs(), len(shop.rows())) == ([1], [1], 0 if warning else 1)
    assert warning in caplog.text if warning else not caplog.text


@only_on("postgresql", "mariadb")
def test_transaction_with_a_lock_timeout_commits_while_the_table_is_locked(shop: Shop) -> None:
    is_postgresql = shop.engine.name == "postgresql"
    with shop.engine.connect() as other:
        other.exec_driver_sql("LOCK TABLE echomq_outbox" + ("" if is_postgresql else " WRITE"))
        with shop.transaction() as session:
            session.execute(sa.text("SET lock_timeout = 1" if is_postgresql else "SET lock_wait_timeout = 0"))
            session.add(Order(id=1))
            shop.ship.options(on_commit=session).enqueue(1)
        other.invalidate()

    assert orders(shop) == shop.complete_jobs() == [1]


@only_on("postgresql")
def test_row_goes_to_the_schema_that_workers_read(shop: Shop) -> None:
    execute(shop, "DROP SCHEMA IF EXISTS acme CASCADE", "CREATE SCHEMA acme")
    try:
        with shop.crashing_transaction() as session:
            session.execute(sa.text("SET LOCAL search_path = acme, public"))
            ROWS.create(session.connection())
            shop.ship.enqueue(1)
        shop.relay()
    finally:
        execute(shop, "DROP SCHEMA acme CASCADE")

    assert shop.complete_jobs() == [1]


@pytest.mark.slow
@sqlite_only
@pytest.mark.sample(one_in=1)
def test_large_commit_does_not_look_like_an_outage(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each wait for the server only has to last for one round trip."""
    sizes: list[int] = []
    call, send = threads.RequestThread.call, RowSender.send

    def start_wait(*arguments: Any) -> Any:
        sizes.append(0)
        return call(*arguments)

    def count_rows(sender: RowSender, rows: Any, *arguments: Any, **options: Any) -> Any:
        sizes[-1] += len(rows)
        return send(sender, rows, *arguments, **options)

    monkeypatch.setattr(threads.RequestThread, "call", start_wait)
    monkeypatch.setattr(RowSender, "send", count_rows)
    with shop.transaction():
        shop.ship.enqueue_many([(number,) for number in range(40_000)])

    assert (max(sizes), shop.app.inspector().backlog("default").pending, caplog.text) == (
        producer._BATCH_SIZE,
        40_000,
        "",
    )


@sqlite_only
def test_call_that_times_out_behind_others_does_not_report_an_outage(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    outbox, entered, release = state_of(shop.app).backend.get_outbox(), threading.Barrier(2), threading.Event()
    assert outbox is not None
    monkeypatch.setattr(
        threads, "SYSTEM_CLOCK", mock.Mock(**{"monotonic.return_value": 1.0})
    )  # No call takes any time.
    with ThreadPoolExecutor(1) as pool:
        pool.submit(outbox._try, lambda: (entered.wait(60), release.wait(60)))
        entered.wait(60)
        monkeypatch.setattr(producer, "MAX_WAIT_S", 0.01)
        assert outbox._try(lambda: True) is None
        release.set()

    assert (outbox._is_paused(), caplog.text) == (False, "")
