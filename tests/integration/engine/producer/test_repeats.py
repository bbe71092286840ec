"""A task that is enqueued again with its `job_id` runs once, for as long as its result or history is kept."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from echomq import EchoMQ, JobId, Limit, OutcomeUnknownError, PartialEnqueueError, Worker
from echomq.engine.tasks.context import LANE_SCOPE, LaneScope
from echomq.errors import DisconnectedError
from echomq.protocol import Enqueued
from echomq.protocol.enqueue.calls import GENQUEUE
from echomq.protocol.scripts import load_script
from tests.faults.connector.scripted_server import scripted_server
from tests.integration.engine.helpers import define_double, define_no_result, run_ready_jobs
from tests.integration.engine.producer.test_enqueue_retry import (
    app_behind,
    both,
    call,
    is_enqueue,
    lose_reply,
    lose_request,
    proxy,
    stored,
)
from tests.integration.features.transactions.shop import Recorder, Shop, create_engine
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.servers import RealServer

LANES = ("acme", "bolt", "core", "dune", "echo", "fern")


def work(app: EchoMQ, queue: str, jobs: int = 1) -> None:
    """Run this many jobs on a worker, which records them in the history."""
    Worker(app, [queue], max_jobs=jobs).run()


def keep_only_the_history(server: RealServer) -> None:
    with RawConnection(server.unix_path) as connection:
        keys: Any = [*connection.execute("KEYS", "*:result"), *connection.execute("KEYS", "*:receipts:*")]  # type: ignore[misc]
        assert keys
        connection.execute("DEL", *keys)


@contextmanager
def in_lane(lane: str | None) -> Iterator[None]:
    """Stand in for a running job."""
    token = LANE_SCOPE.set(LaneScope(lane))
    try:
        yield
    finally:
        LANE_SCOPE.reset(token)


@both
@pytest.mark.parametrize("define", [define_double, define_no_result])
def test_repeat_after_an_unknown_outcome_does_not_run_the_completed_job(
    server: RealServer, app: EchoMQ, queue: str, define: Any, is_sync: bool
) -> None:
    with app_behind(proxy(server, lose_reply), timeout=0) as producer, pytest.raises(OutcomeUnknownError) as caught:
        define(producer, queue).enqueue(7)
    task = define(app, queue)
    again = task.options(job_id=caught.value.job_id)
    work(app, queue)

    async def repeat() -> list[bool]:
        tasks = [again, again.options(lane="a"), again.options(delay=60), again.options(unique=True)]
        handles = [await call(each, "enqueue", 7, is_sync=is_sync) for each in tasks]
        handles += await call(task, "enqueue_many", [t.message(7) for t in tasks], is_sync=is_sync)
        return [handle.is_new for handle in handles]

    assert asyncio.run(repeat()) == [False] * 8
    keep_only_the_history(server)
    assert asyncio.run(repeat()) == [False] * 8
    assert stored(app, queue) == 0


@pytest.mark.parametrize("has_hooks", [False, True])
def test_remaining_jobs_of_a_batch_run_once(server: RealServer, app: EchoMQ, queue: str, has_hooks: bool) -> None:
    define_double(app, queue)
    with app_behind(proxy(server, lose_reply), proxy(server), proxy(server), timeout=0) as producer:
        if has_hooks:  # The ids are then minted before the hooks run.
            producer.add_middleware(Recorder())
        double = define_double(producer, queue)
        with pytest.raises(PartialEnqueueError) as caught:
            double.enqueue_many([(1,), (2,)])
        assert run_ready_jobs(app, queue) == 2
        handles = double.enqueue_many([*caught.value.remaining, (3,)])
    assert [handle.is_new for handle in handles] == [False, False, True]


def test_own_resend_finds_the_job_in_the_history(server: RealServer, app: EchoMQ, queue: str) -> None:
    define_double(app, queue)

    def complete() -> None:
        work(app, queue)
        keep_only_the_history(server)

    with app_behind(proxy(server, partial(lose_reply, then=complete)), proxy(server)) as producer:
        job = define_double(producer, queue).enqueue(1)
    assert app.history().get(job.job_id) is not None
    assert stored(app, queue) == 0


def test_job_add_repeats_no_task_but_a_raw_id_can_be_used_again(server: RealServer, app: EchoMQ, queue: str) -> None:
    job_id = define_double(app, queue).enqueue(1).job_id
    run_ready_jobs(app, queue)
    add = f"job add {queue} --url {server.url} --json --id {job_id}"
    assert cli(add + """ '{"task": "double", "args": {"number": 1}}'""").data["status"] == "duplicate"
    assert app.jobs(queue).enqueue(b"raw", job_id=job_id) == Enqueued(job_id)


@pytest.mark.parametrize("limit", [None, Limit(concurrency=5, per_lane=True)])
def test_repeat_finds_the_job_on_the_shard_of_its_inherited_lane(
    server: RealServer, queue: str, limit: Limit | None
) -> None:
    runs: list[int] = []
    children: dict[int, JobId] = {}
    with closing(EchoMQ(server.url, shards={queue: 4})) as app:

        @app.task(name="child", queue=queue, limit=limit)
        async def child(number: int) -> int:
            runs.append(number)
            return number

        def repeat(numbers: Sequence[int]) -> list[bool]:
            messages = [child.options(job_id=children[number]).message(number) for number in numbers]
            singles = [child.options(job_id=children[number]).enqueue(number) for number in numbers]
            return [handle.is_new for handle in [*singles, *child.enqueue_many(messages)]]

        @app.task(name="parent", queue=queue)
        async def parent(number: int) -> list[bool]:
            children[number] = (await child.aenqueue(number)).job_id
            return await asyncio.to_thread(repeat, [number])

        parents = [parent.options(lane=lane).enqueue(number) for number, lane in enumerate(LANES)]
        work(app, queue, 2 * len(LANES))
        assert [job.result(timeout=30) for job in parents] == [[False, False]] * len(LANES)
        assert child.options(job_id=children[2]).enqueue(2).result(timeout=30) == 2
        keep_only_the_history(server)
        assert not any(repeat(range(len(LANES))))
        assert stored(app, queue) == 0
    assert sorted(runs) == sorted(children)


@pytest.mark.parametrize("lane", LANES[:3])
def test_stalled_first_request_meets_its_repeat_on_one_shard(server: RealServer, queue: str, lane: str) -> None:
    stalled: list[list[bytes]] = []

    def stall(command: list[bytes]) -> bool:
        stalled[:] = [command]
        return is_enqueue(command)

    with (
        scripted_server(proxy(server, lose_request, when=stall), proxy(server), proxy(server)) as peer,
        closing(EchoMQ(peer.url, enqueue_retry_timeout=0, shards={queue: 16})) as app,
        in_lane(lane),
    ):
        double = define_double(app, queue)
        with pytest.raises(OutcomeUnknownError) as caught:
            double.enqueue(1)
        assert double.options(job_id=str(caught.value.job_id)).enqueue(1).is_new
    with RawConnection(server.unix_path) as connection:
        assert connection.execute("EVAL", load_script(GENQUEUE).text, *stalled[0][2:]) == 0


def test_repeat_is_not_sent_while_another_shard_cannot_be_asked(server: RealServer, queue: str) -> None:
    def is_lookup(command: list[bytes]) -> bool:
        return job_id.encode() in command and not is_enqueue(command)

    with closing(EchoMQ(server.url, shards={queue: 4})) as direct:
        job_id = direct.jobs(queue).mint()
        with (
            scripted_server(*[proxy(server, lose_request, when=is_lookup)] * 2) as peer,
            closing(EchoMQ(peer.url, enqueue_retry_timeout=0, shards={queue: 4})) as app,
            pytest.raises(DisconnectedError),
        ):
            define_double(app, queue).options(job_id=job_id).enqueue(1)
        assert stored(direct, queue) == 0


@pytest.fixture
def shop(server: RealServer, tmp_path: Path) -> Iterator[Shop]:
    engine = create_engine(sa.make_url(f"sqlite:///{tmp_path}/shop.db"))
    shop = Shop(server.url, engine, shards={"default": 4}, namespace=f"n{id(engine)}")
    with closing(shop.app):
        yield shop
    engine.dispose()


@pytest.mark.parametrize("is_relayed", [False, True])
def test_repeat_through_the_outbox_runs_once(server: RealServer, shop: Shop, is_relayed: bool) -> None:
    transaction = shop.crashing_transaction if is_relayed else shop.transaction
    ids: list[JobId] = []
    with transaction():
        for lane in (None, *LANES):
            with in_lane(lane):
                ids.append(shop.ship.enqueue(len(ids)).job_id)
                shop.ship.options(job_id=ids[-1]).enqueue(-1)
    shop.relay()
    assert shop.app.jobs("default").counts()["pending"] + sum(map(shop.app.lanes("default").depth, LANES)) == len(ids)
    work(shop.app, "default", len(ids))

    with transaction():
        repeats = [shop.ship.options(job_id=job_id).enqueue(-1) for job_id in ids]
    shop.relay()

    assert (shop.rows(), shop.app.jobs("default").counts()["pending"]) == ([], 0)
    assert [job.result(timeout=30) for job in repeats] == [*range(len(ids))]
