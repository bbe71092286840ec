"""Queue and worker registration on Cluster and Sentinel."""

import asyncio

import pytest

from echomq import EchoMQ, Worker
from echomq.app import state_of
from echomq.engine.session import registrar
from echomq.protocol.keys import QUEUES_KEY
from tests.support.subprocesses import WAIT_TIMEOUT_S, run_python
from tests.support.topologies import ClusterDeployment, sentinel_deployment
from tests.support.workers import eventually, fast_options, running_worker

OPTIONS = fast_options(report_interval=0.05)


async def wait_for_activity(app: EchoMQ, queue: str, *, completed: int) -> None:
    async def is_reported() -> bool:
        inspector = app.ainspector()
        workers, series = await inspector.workers(queue), await inspector.series()
        return len(workers) == 1 and sum(minute.completed for minute in series) == completed

    await eventually(is_reported)


@pytest.mark.slow
@pytest.mark.parametrize(
    "enqueue",
    ["app.jobs(queue).enqueue(b'x')", "asyncio.run(app.ajobs(queue).enqueue(b'x'))"],
    ids=["sync", "async"],
)
def test_script_that_enqueues_once_registers_its_queue(cluster: ClusterDeployment, enqueue: str) -> None:
    other = cluster.other_primary(QUEUES_KEY)
    queue = cluster.queue_on(other)
    setup = (
        "import asyncio, echomq.engine.session.registrar; "
        f"app = echomq.EchoMQ({cluster.node_url(other)!r}); queue = {queue!r}"
    )
    run_python("-c", f"{setup}; echomq.engine.session.registrar._TIMEOUT_S = {WAIT_TIMEOUT_S}; {enqueue}")
    assert cluster.owner(QUEUES_KEY).call("ZRANGE", QUEUES_KEY, 0, -1) == [queue.encode()]


@pytest.mark.slow
def test_process_exits_while_a_daemon_thread_enqueues_and_the_registry_does_not_reply(
    cluster: ClusterDeployment,
) -> None:
    node, other = cluster.owner(QUEUES_KEY), cluster.other_primary(QUEUES_KEY)
    script = f"""
import threading, time, echomq.engine.session.registrar
echomq.engine.session.registrar._INTERVAL_S, echomq.engine.session.registrar._TIMEOUT_S = 0.1, 0.5
jobs = echomq.EchoMQ({cluster.node_url(other)!r}).jobs({cluster.queue_on(other)!r})

def produce():
    while True:
        time.sleep(0.05)
        jobs.enqueue(b"x")

threading.Thread(target=produce, daemon=True).start()
jobs.enqueue(b"x")
"""
    node.call("CLIENT", "PAUSE", int(10 * WAIT_TIMEOUT_S * 1000), "WRITE")
    try:
        run_python("-c", script)
    finally:
        node.call("CLIENT", "UNPAUSE")


async def test_jobs_do_not_wait_for_the_node_of_the_registries(
    cluster: ClusterDeployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registrar, "_TIMEOUT_S", WAIT_TIMEOUT_S)
    node, other = cluster.owner(QUEUES_KEY), cluster.other_primary(QUEUES_KEY)
    first, second = cluster.queue_on(other, "first"), cluster.queue_on(other, "second")
    async with EchoMQ(cluster.url) as app:
        await app.ajobs(first).enqueue(b"x")
        assert await app.ainspector().queues() == [first]
        async with running_worker(Worker.raw(app, first, lambda _: None, options=OPTIONS)):
            await wait_for_activity(app, first, completed=1)
            node.call("CLIENT", "PAUSE", int(WAIT_TIMEOUT_S * 1000), "WRITE")
            try:
                await app.ajobs(second).enqueue(b"x")
                await app.ajobs(first).enqueue(b"x")

                async def is_counted() -> bool:
                    return sum(minute.completed for minute in await app.ainspector().series(first)) == 2

                await eventually(is_counted)
                assert state_of(app).session.registrar.is_busy
                assert node.call("ZSCORE", QUEUES_KEY, second) is None
            finally:
                node.call("CLIENT", "UNPAUSE")
            assert await app.ainspector().queues() == [first, second]


@pytest.mark.extended
async def test_registries_follow_a_sentinel_failover() -> None:
    with sentinel_deployment(failure_timeout_ms=1000) as deployment:
        async with EchoMQ(deployment.url) as app:
            await app.ajobs("mail").enqueue(b"x")
            async with running_worker(Worker.raw(app, "mail", lambda _: None, options=OPTIONS)):
                await wait_for_activity(app, "mail", completed=1)
                promoted = await asyncio.to_thread(deployment.fail, deployment.primary)
                promoted.call("FLUSHALL")  # As if nothing had been replicated.
                await app.ajobs("mail").enqueue(b"x")
                await wait_for_activity(app, "mail", completed=1)
