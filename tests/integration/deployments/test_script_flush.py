"""Scripts are reloaded on whichever cluster node lacks them, and each call runs once."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.protocol import Enqueued
from echomq.protocol.call import Call
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queues.calls import is_paused, pause
from tests.support.topologies import ClusterDeployment, wait_until

RunAll = Callable[[Sequence[Call[Any]]], Awaitable[list[Any]]]


@pytest.fixture(params=["async", "sync"])
async def run_all(request: pytest.FixtureRequest, cluster: ClusterDeployment) -> AsyncIterator[RunAll]:
    async with EchoMQ(f"{cluster.url}?socket_timeout=60") as app:
        session = state_of(app).session
        yield (
            session.aio.run_all
            if request.param == "async"
            else lambda calls: asyncio.to_thread(session.sync.run_all, calls)
        )


async def test_pipeline_across_nodes_survives_a_flush_on_any_of_them(
    cluster: ClusterDeployment, run_all: RunAll
) -> None:
    queues = [QueueKeys(cluster.queue_on(node)) for node in cluster.primaries]
    for batch, flushed in enumerate([[], *([node] for node in cluster.primaries), cluster.primaries]):
        for node in flushed:
            node.call("SCRIPT", "FLUSH", "SYNC")
        job_ids = [JobId.from_snowflake(100 * batch + number + 1) for number in range(30)]
        calls = [enqueue(queues[index % 3], job_id, b"x") for index, job_id in enumerate(job_ids)]
        assert await run_all(calls) == [Enqueued(job_id) for job_id in job_ids]


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3], ids=["call", "pipeline"])
async def test_script_is_reloaded_after_an_ask_redirect(cluster: ClusterDeployment, run_all: RunAll, size: int) -> None:
    keys = QueueKeys("mail")
    await run_all([pause(keys)])
    move = cluster.begin_move(keys.base)
    while move.step():
        pass
    results = asyncio.ensure_future(run_all([is_paused(keys)] * size))

    def has_script() -> bool:
        return move.target.info("memory")["number_of_cached_scripts"] != "0"

    try:
        for _ in range(2):  # Scripts reply TRYAGAIN until the move is finished, so the calls are repeated.
            cluster.call_all("SCRIPT", "FLUSH", "SYNC")
            await asyncio.to_thread(wait_until, has_script, "the target to load the script")
    finally:
        move.finish()
    assert await results == [True] * size
