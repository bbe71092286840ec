"""A failover undoes the lease of a node id, so that the new primary can grant it to a second producer."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from echomq import Context, EchoMQ, Unique, Worker
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq.contrib.sqlalchemy import install
from echomq.engine.session import node_id_lease, session
from echomq.protocol import Claimed
from echomq.protocol.ids import MAX_NODE_ID
from echomq.protocol.keys import NODES_KEY
from echomq.workflows import chain
from tests.support.connection import RawConnection
from tests.support.failover import FailoverPair
from tests.support.fakes import FakeClock
from tests.support.topologies import wait_until
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, until

pytestmark = pytest.mark.slow


class Producer:
    """An application whose jobs record their names in `ran`."""

    def __init__(self, url: str, engine: sa.Engine, ran: list[str]) -> None:
        self.app, self.engine, self.ran = EchoMQ(url), engine, ran

        @self.app.task(name="work", result_ttl=600)
        def work(name: str) -> str:
            ran.append(name)
            return name

        @self.app.task(name="parent", max_attempts=1)
        async def parent(ctx: Context, name: str) -> None:
            await ctx.await_for("child", chain(work.node(name)))

        self.work, self.parent = work, parent

    def mint(self) -> Any:
        return self.app.jobs("default").mint()

    def run_jobs(self, *names: str) -> None:
        """Run a worker until the jobs with these names have run."""

        async def run() -> None:
            async with running_worker(Worker(self.app, ["default", "other"], options=fast_options())):
                await until(lambda: {*names} <= {*self.ran})

        asyncio.run(run())


OpenProducer = Callable[[], Producer]


@pytest.fixture
def open_producer(pair: FailoverPair, tmp_path: Path) -> Iterator[OpenProducer]:
    engine, ran = sa.create_engine(f"sqlite:///{tmp_path}/db.sqlite3"), list[str]()
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)

        def open_producer() -> Producer:
            producer = Producer(pair.url, engine, ran)
            stack.enter_context(producer.app)
            return producer

        yield open_producer


@pytest.fixture
def same_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have all producers ask for the same node id, and stop the clock of their ids."""
    monkeypatch.setattr(type(SYSTEM_RANDOM), "below", lambda *_: 7)
    clock = FakeClock(SYSTEM_CLOCK.unix_ms())
    monkeypatch.setattr(session, "NodeIdLease", partial(node_id_lease.NodeIdLease, clock=clock))


@pytest.fixture
def colliding(
    pair: FailoverPair, open_producer: OpenProducer, monkeypatch: pytest.MonkeyPatch, same_node_id: None
) -> tuple[Producer, Producer]:
    """Two producers whose next ids are the same. The first has lost its lease, and is still with the old primary."""
    monkeypatch.setattr(node_id_lease, "_FIRST_SEQUENCES", 1, raising=False)
    stale = open_producer()
    pair.detach()
    first_id = stale.mint()
    pair.promote(keeps_connections=True)
    fresh = open_producer()
    assert fresh.mint() == first_id
    return stale, fresh


def submit(producer: Producer, name: str) -> Any:
    return chain(producer.work.node(name)).enqueue(retention=600)


def submit_on_commit(producer: Producer, name: str) -> Any:
    install(producer.app, producer.engine, outbox=False)
    with Session(producer.engine) as database, database.begin():
        return submit(producer, name)


def enqueue_on_commit(producer: Producer, name: str) -> Any:
    install(producer.app, producer.engine, outbox=False)
    with Session(producer.engine) as database, database.begin():
        return producer.work.enqueue(name)


SENDS: dict[str, Callable[[Producer, str], Any]] = {
    "workflow": submit,
    "workflow on commit": submit_on_commit,
    "job on commit": enqueue_on_commit,
    "bulk": lambda producer, name: producer.work.enqueue_many([producer.work.message(name)])[0],
    "unique": lambda producer, name: producer.work.options(unique=Unique()).enqueue(name),
}


def test_no_workflow_of_two_busy_producers_is_dropped(pair: FailoverPair, open_producer: OpenProducer) -> None:
    expired = [part for node in range(MAX_NODE_ID + 1) for part in (str(node + 1), str(node))]
    pair.primary.execute("ZADD", NODES_KEY.decode(), *expired)  # As after many deploys.
    producers = [open_producer()]
    pair.detach()
    producers[0].mint()
    pair.promote()
    producers.append(open_producer())
    producers[1].mint()

    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda producer: [submit(producer, "any") for _ in range(300)], producers))

    assert len(producers[0].app.workflows("default").list(limit=1000).workflows) == 600


@pytest.mark.parametrize("has_completed", [pytest.param(False, marks=pytest.mark.extended), True])
@pytest.mark.parametrize(
    "send", [name if "workflow" in name else pytest.param(name, marks=pytest.mark.extended) for name in SENDS]
)
def test_work_whose_id_is_taken_runs(
    pair: FailoverPair, colliding: tuple[Producer, Producer], send: str, has_completed: bool
) -> None:
    stale, fresh = colliding
    SENDS[send](fresh, "fresh")
    if has_completed:
        fresh.run_jobs("fresh")
    pair.proxy.cut()

    handle = SENDS[send](stale, "stale")

    fresh.run_jobs("fresh", "stale")
    assert sorted(fresh.ran) == ["fresh", "stale"]
    assert handle.result(WAIT_TIMEOUT_S) == "stale"


@pytest.mark.extended
def test_child_workflow_whose_id_is_taken_runs(colliding: tuple[Producer, Producer]) -> None:
    stale, fresh = colliding
    submit(fresh, "fresh")
    fresh.parent.enqueue("stale")

    stale.run_jobs("fresh", "stale")  # Its worker has new connections, and the old one has not failed.

    assert sorted(fresh.ran) == ["fresh", "stale"]


@pytest.mark.extended
def test_node_whose_id_is_taken_runs_after_the_other_job(
    pair: FailoverPair, colliding: tuple[Producer, Producer]
) -> None:
    stale, fresh = colliding
    fresh.mint()  # The id of the workflow stays free.
    fresh.work.enqueue("fresh")
    pair.proxy.cut()
    handle = submit(stale, "stale")
    fresh.run_jobs("fresh")

    due_key = fresh.app.jobs("default").keys.base.decode() + "workflows:due"
    pair.primary.execute("ZADD", due_key, "0", handle.workflow_id)  # Skip the wait for its next check.
    fresh.run_jobs("stale")

    assert handle.result(WAIT_TIMEOUT_S) == "stale"


@pytest.mark.extended
def test_job_whose_reply_was_lost_is_not_mistaken_for_a_finished_one(
    pair: FailoverPair, request: pytest.FixtureRequest
) -> None:
    old_primary = pair.primary
    stale, fresh = request.getfixturevalue("colliding")
    fresh.work.enqueue("fresh")
    fresh.run_jobs("fresh")
    stale.work.options(job_id="JOB00000000001").enqueue("first")  # The next enqueue is then a single request.
    with RawConnection(old_primary.unix_path) as old, ThreadPoolExecutor() as pool:
        old.execute("CLIENT", "PAUSE", "60000", "WRITE")
        enqueue = pool.submit(stale.work.enqueue, "stale")
        wait_until(lambda: "blocked_clients:1" in str(old.execute("INFO", "clients")), "the enqueue to arrive")
        pair.proxy.cut()
        handle = enqueue.result()
        old.execute("CLIENT", "UNPAUSE")

    fresh.run_jobs("stale")
    assert handle.result(WAIT_TIMEOUT_S) == "stale"


@pytest.mark.extended
def test_moves_with_the_same_ids_keep_both_jobs(colliding: tuple[Producer, Producer]) -> None:
    stale, fresh = colliding
    job_ids = [f"JOB0000000000{number}" for number in (1, 2)]
    for job_id in job_ids:
        fresh.work.options(job_id=job_id).enqueue(job_id)
    fresh.app.bulk().move(job_ids[:1], to="other")

    asyncio.run(stale.app.abulk().move(job_ids[1:], to="other"))  # A new event loop has no connection to lose.

    consumer = fresh.app.jobs("other").consumer
    assert [type(consumer.claim(lease_ms=60_000)) for _ in job_ids] == [Claimed, Claimed]


def test_producer_gives_up_a_lost_node_id_when_it_reconnects(
    pair: FailoverPair, colliding: tuple[Producer, Producer]
) -> None:
    stale, fresh = colliding
    pair.proxy.cut()

    stale.work.enqueue("stale")

    assert stale.mint().node != fresh.mint().node


@pytest.mark.extended
@pytest.mark.usefixtures("same_node_id")
async def test_async_producer_gives_up_a_lost_node_id_when_it_reconnects(pair: FailoverPair) -> None:
    async with EchoMQ(pair.url) as stale, EchoMQ(pair.url) as fresh:
        await asyncio.to_thread(pair.detach)
        lost = (await stale.ajobs("default").mint()).node
        await asyncio.to_thread(pair.promote, keeps_connections=True)
        assert (await asyncio.to_thread(fresh.jobs("default").mint)).node == lost
        pair.proxy.cut()

        async def has_another() -> bool:
            return (await stale.ajobs("default").mint()).node != lost

        await eventually(has_another)
