"""The outbox keeps its rows until the replicas have their jobs, even at the durability level "memory"."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from echomq import Limit, Unique
from echomq.app import state_of
from echomq.errors import EchoMQError
from echomq.features.transactions import producer, replication
from echomq.features.transactions.sender import RowSender
from echomq.features.transactions.table import Selection
from tests.faults.failover.test_loading_replica import loading
from tests.integration.features.transactions.shop import Recorder, Shop, create_engine
from tests.support.connection import RawConnection
from tests.support.failover import FailoverPair
from tests.support.topologies import sentinel_deployment, wait_until

pytestmark = pytest.mark.slow


class RelayedShop(Shop):
    """An application with one relay, as in a worker that keeps running."""

    def __init__(self, url: str, engine: sa.Engine) -> None:
        super().__init__(url, engine)
        [self.running_relay] = state_of(self.app).backend.create_relays()

    def relay(self) -> None:
        self.update_rows(due_at_ms=0)
        with contextlib.suppress(EchoMQError):  # A worker tries again.
            self.running_relay.step()

    def relay_all(self) -> None:
        def is_empty() -> bool:
            self.relay()
            return not self.rows()

        wait_until(is_empty, "the rows to be deleted")

    def order(self, *numbers: int) -> None:
        with self.transaction():
            for number in numbers:
                self.ship.enqueue(number)


@pytest.fixture
def shop(pair: FailoverPair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RelayedShop]:
    monkeypatch.setattr(producer, "MAX_WAIT_S", 60)  # On a busy machine, a commit would leave its jobs to the relay.
    shop = RelayedShop(pair.url, create_engine(sa.URL.create("sqlite", database=str(tmp_path / "db.sqlite3"))))
    with contextlib.closing(shop.app), contextlib.closing(shop.running_relay):
        yield shop
    shop.engine.dispose()


def test_jobs_that_a_promoted_replica_lacks_are_sent_again(pair: FailoverPair, shop: RelayedShop) -> None:
    pair.detach()  # The relay never sees this replica.
    shop.order(*range(10))
    shop.relay()
    shop.relay()

    pair.promote()
    shop.relay_all()

    assert shop.complete_jobs() == [*range(10)]


def test_rows_stay_for_a_replica_that_is_behind(pair: FailoverPair, shop: RelayedShop) -> None:
    with RawConnection(pair.replica.unix_path) as replica:
        replica.execute("CLIENT", "PAUSE", "600000", "WRITE")  # It stays connected, but applies nothing.
        shop.order(1)
        assert shop.complete_jobs() == [1]
        shop.relay()
        assert len(shop.rows()) == 1
        replica.execute("CLIENT", "UNPAUSE")

    shop.relay_all()

    assert shop.complete_jobs() == []


@pytest.mark.parametrize("replicas", [1, 2])
def test_rows_only_stay_for_a_loading_replica_if_there_is_no_other(
    replicas: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "MAX_REPLICA_WAIT_S", 600)
    engine = create_engine(sa.URL.create("sqlite", database=str(tmp_path / "db.sqlite3")))
    with sentinel_deployment(replicas=replicas) as deployment, loading(deployment.primary, deployment.replicas[0]):
        shop = RelayedShop(deployment.url, engine)
        with contextlib.closing(shop.app), contextlib.closing(shop.running_relay):
            shop.order(1)
            if replicas == 1:
                for _ in range(3):
                    shop.relay()
                assert [row.state for row in shop.rows()] == ["pending"]
            else:
                shop.relay_all()
    engine.dispose()


@pytest.mark.extended
def test_failover_leaves_no_marker_without_an_expiry(
    pair: FailoverPair, shop: RelayedShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_done() -> bool:
        shop.relay()
        return bool(shop.rows()[0].state == "done")

    shop.order(1)
    with monkeypatch.context() as patch:
        patch.setattr(RowSender, "finish", lambda *_: set())
        wait_until(is_done, "the row to be done")
    pair.detach()
    shop.relay()

    pair.promote()
    shop.relay_all()

    assert pair.primary.execute("ZCARD", "emq:{default}:expiries") == b":1\r\n"


def test_new_primary_does_not_confirm_rows_that_it_lacks(pair: FailoverPair, shop: RelayedShop) -> None:
    pair.detach()
    shop.order(1)
    pair.promote(keeps_connections=True)  # The row is sent to the old primary, and a new connection checks it.
    shop.relay()

    pair.proxy.cut()
    shop.relay_all()

    assert shop.complete_jobs() == [1]


@pytest.mark.extended
def test_rows_are_deleted_if_the_replica_does_not_return(
    pair: FailoverPair, shop: RelayedShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.features.transactions.replication.MAX_REPLICA_WAIT_S", 0.5)
    recorder = Recorder()
    shop.app.add_middleware(recorder)
    pair.detach()
    with shop.transaction():
        for _ in range(2):
            shop.ship.options(unique=Unique()).enqueue(1)
    assert shop.complete_jobs() == [1]

    shop.relay_all()

    assert (shop.complete_jobs(), len(recorder.discarded)) == ([], 1)


@pytest.mark.extended
def test_old_rows_do_not_wait_for_each_new_relay(pair: FailoverPair, shop: RelayedShop) -> None:
    pair.detach()
    shop.order(1)
    shop.update_rows(created_at_ms=0)

    shop.relay()

    assert shop.rows() == []


@pytest.mark.extended
def test_waiting_row_no_longer_counts_as_failed(pair: FailoverPair, shop: RelayedShop) -> None:
    pair.detach()
    with shop.crashing_transaction():
        shop.ship.enqueue(1)
    shop.update_rows(failures=1, error="The queue was full")

    assert shop.running_relay.send(Selection(), shop.running_relay.select(Selection())) == 1

    status = shop.running_relay.status()
    assert (status.pending, status.failed, shop.complete_jobs()) == (1, 0, [1])


@pytest.mark.extended
def test_waiting_rows_do_not_hold_up_their_ordered_key(pair: FailoverPair, shop: RelayedShop) -> None:
    @shop.app.task(limit=Limit(ordered=True))
    def pack(order_id: int) -> None: ...

    pair.detach()
    with shop.crashing_transaction():
        first, cancelled = pack.enqueue(1), pack.enqueue(2)
    cancelled.cancel()
    shop.relay()

    with shop.transaction():
        in_transaction = pack.enqueue(3)
    outside = pack.enqueue(4)

    jobs = shop.app.jobs("default")
    assert [hasattr(jobs.get_job(job.job_id), "payload") for job in (first, in_transaction, outside)] == [True] * 3
    pending = [row.job_id for row in shop.rows() if row.state == "pending"]
    assert pending == [first.job_id, in_transaction.job_id, outside.job_id]


@pytest.mark.extended
@pytest.mark.parametrize("command", ["wait", "info"])
def test_blocked_command_delays_nothing(
    pair: FailoverPair, shop: RelayedShop, caplog: pytest.LogCaptureFixture, command: str
) -> None:
    pair.primary.execute("ACL", "SETUSER", "default", f"-{command}")

    for number in range(3):
        shop.order(number)
        shop.relay()
        assert shop.rows() == []

    assert [record for record in caplog.records if record.levelname not in ("DEBUG", "INFO")] == []
