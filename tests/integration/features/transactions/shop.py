"""An application with orders in a database, for the tests in this process."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from echomq import DiscardedJob, EchoMQ, EnqueueRequest, Limit, Middleware, Task
from echomq.app import state_of
from echomq.contrib.sqlalchemy import install, outbox_table
from echomq.features.transactions.producer import OutboxProducer
from echomq.protocol import Claimed
from echomq.serialization.envelope import decode_envelope
from echomq.serialization.values import decode_stored_arguments
from tests.support.cli import cli
from tests.support.servers import RealServer


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


ROWS = outbox_table(Base.metadata)


def create_engine(url: sa.URL) -> sa.Engine:
    """Return an engine for a database, after creating the tables."""
    engine = sa.create_engine(url)
    if url.drivername == "sqlite":
        event_listener = sa.event.listens_for(engine, "connect")
        event_listener(lambda connection, _: connection.execute("PRAGMA synchronous = OFF"))
    Base.metadata.create_all(engine)
    return engine


class Recorder(Middleware):
    def __init__(self) -> None:
        self.discarded: list[DiscardedJob] = []

    @contextlib.contextmanager
    def around_send(self, requests: Sequence[EnqueueRequest]) -> Iterator[None]:
        for request in requests:
            request.headers["trace"] = "abc"
        yield

    def on_discard(self, job: DiscardedJob) -> None:
        self.discarded.append(job)


class Shop:
    """An application with one task, `ship`."""

    def __init__(self, url: str, engine: sa.Engine, *, outbox: bool = True, **options: Any) -> None:
        self.engine = engine
        self.app = EchoMQ(url, **options)
        install(self.app, engine, outbox=outbox)

        @self.app.task(name="ship")
        def ship(order_id: int, note: str = "") -> int:
            return order_id

        self.ship = ship

    def add_ordered_task(self) -> Task[..., int]:
        """Add a task whose jobs run in order for each `note`."""
        return self.app.task(name="ordered", limit=Limit(ordered=True, key="note"))(self.ship.definition.function)

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Session]:
        with Session(self.engine) as session, session.begin():
            yield session

    @contextlib.contextmanager
    def crashing_transaction(self) -> Iterator[Session]:
        """Commit without sending, like a process that dies in between."""
        with mock.patch.object(OutboxProducer, "_send"), self.transaction() as session:
            yield session

    def relay(self) -> None:
        """Relay one batch, in which every row is due."""
        self.update_rows(due_at_ms=0)
        for relay in state_of(self.app).backend.create_relays():
            with contextlib.closing(relay):
                relay.step()

    def rows(self) -> list[Any]:
        with self.engine.connect() as connection:
            return list(connection.execute(ROWS.select().order_by(ROWS.c.id)))

    def update_rows(self, *conditions: Any, **values: object) -> None:
        with self.engine.begin() as connection:
            connection.execute(ROWS.update().where(*conditions).values(values))

    def complete_jobs(self, shard: int = 0) -> list[int]:
        """Complete the jobs that are ready, and return their orders."""
        jobs, orders = self.app.jobs("default").shard(shard).consumer, []
        while isinstance(claimed := jobs.claim(lease_ms=60_000), Claimed):
            envelope, encoding = decode_envelope(claimed.payload)
            orders.append(decode_stored_arguments(envelope.arguments(encoding), encoding)["order_id"])
            jobs.complete(claimed.job_id, claimed.token)
        return orders


class Alias:
    """A second address of a server. New connections to it fail unless it is enabled."""

    def __init__(self, path: Path, target: str) -> None:
        self.url = f"unix://{path}"
        self.enable = partial(path.symlink_to, target)
        self.disable = path.unlink


def findings(server: RealServer) -> set[tuple[str, ...]]:
    """Return the level and the names of the facts of each finding of the doctor about the outbox."""
    checks = cli(f"doctor --json --url {server.url}", code=None).data["checks"]
    return {(check["level"], *check["facts"]) for check in checks if check["check"] == "outbox"}


def only_on(*names: str) -> pytest.MarkDecorator:
    """Run a test on these databases."""
    marks = {"postgresql": [pytest.mark.postgres], "mariadb": [pytest.mark.mariadb], "sqlite": []}
    return pytest.mark.parametrize("database", [pytest.param(name, marks=marks[name]) for name in names], indirect=True)


OpenShop = Callable[..., Shop]
sqlite_only = only_on("sqlite")
with_async_driver = only_on("sqlite", "postgresql")
