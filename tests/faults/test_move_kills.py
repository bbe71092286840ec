"""A move between cluster nodes loses no job and repeats none, wherever its process is killed."""

import asyncio
import signal
import sys
from collections import Counter
from collections.abc import Iterator

import pytest

from echomq import EchoMQ, Worker
from tests.support.topologies import ClusterDeployment, cluster_deployment
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker

pytestmark = pytest.mark.slow

JOBS = 130  # Two moves.

MOVER = """
import os, signal, sys
from echomq import EchoMQ
from echomq.client._sync.runner import SyncSessionRunner

url, source, target, step = sys.argv[1:]
run = SyncSessionRunner.run

def run_and_die(self, call):
    verdict = run(self, call)
    if call.transition.name == step and call.args[0]:  # A check has no move id.
        os.kill(os.getpid(), signal.SIGKILL)
    return verdict

SyncSessionRunner.run = run_and_die
EchoMQ(url).bulk().move(f"queue:{source}", to=target)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment() as created:
        yield created


@pytest.mark.parametrize(
    ("step", "recovery"),
    [
        ("begin_move", "worker"),
        ("accept_move", "repeat"),
        pytest.param("begin_move", "repeat", marks=pytest.mark.extended),
        pytest.param("accept_move", "worker", marks=pytest.mark.extended),
        pytest.param("finish_move", "repeat", marks=pytest.mark.extended),
    ],
)
async def test_killed_move_runs_every_job_once(cluster: ClusterDeployment, step: str, recovery: str) -> None:
    source, target = (cluster.queue_on(node, f"{step}-{recovery}") for node in cluster.primaries[:2])
    runs = Counter[int]()
    async with EchoMQ(cluster.url, queue=source) as app:

        @app.task(name="count")
        async def count(number: int) -> int:
            runs[number] += 1
            return number

        async def has_run(expected: int) -> bool:
            return (await app.ajobs(target).counts())["completed"] == expected

        handles = await count.aenqueue_many([(number,) for number in range(JOBS)])
        results = asyncio.gather(*(handle.aresult(WAIT_TIMEOUT_S * 4) for handle in handles))
        mover = await asyncio.create_subprocess_exec(sys.executable, "-c", MOVER, cluster.url, source, target, step)
        assert await mover.wait() == -signal.SIGKILL

        async with running_worker(Worker(app, queues=[target], options=fast_options())):
            await eventually(lambda: has_run(0 if step == "begin_move" else 100))  # Before the source knows.
            if recovery == "repeat":
                assert (await app.abulk().move(f"queue:{source}", to=target)).changed == JOBS - 100
                assert await results == list(range(JOBS))
            else:
                async with running_worker(Worker(app, queues=[source], options=fast_options())):
                    assert await results == list(range(JOBS))

        assert runs == Counter(range(JOBS))
        assert await app.ajobs(source).finish_moves() == 0
        assert await app.ainspector().count("state:pending,active") == 0
