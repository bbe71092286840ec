"""Unique jobs with real processes, on a sharded queue in a cluster."""

import asyncio
import subprocess
import sys
from collections import Counter

import pytest

from echomq import EchoMQ, Unique, Worker, WorkerOptions
from tests.support.handles import shard_of
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.topologies import ClusterDeployment

pytestmark = pytest.mark.slow

# Forks the producers, which is much cheaper than starting 20 interpreters.
RACE = """
import multiprocessing, sys
from echomq import EchoMQ

app = EchoMQ(sys.argv[1], shards={"default": 4})

@app.task(name="work", unique=True)
def work(number: int) -> None: ...

def produce():
    app.jobs("default").mint()
    barrier.wait()
    results.put([(number, str(job.job_id), job.is_new) for number in range(5) for job in [work.enqueue(number)]])

context = multiprocessing.get_context("fork")
barrier, results = context.Barrier(20), context.Queue()
processes = [context.Process(target=produce, daemon=True) for _ in range(20)]
for process in processes:
    process.start()
for _ in processes:
    for result in results.get(timeout=100):
        print(*result)
"""


def test_twenty_processes_create_one_job_per_key(cluster: ClusterDeployment) -> None:
    output = subprocess.check_output([sys.executable, "-c", RACE, cluster.url], text=True, timeout=120)
    results = [line.split() for line in output.splitlines()]
    assert list(Counter((number, job_id) for number, job_id, _ in results).values()) == [20] * 5
    assert sorted(number for number, _, is_new in results if is_new == "True") == list("01234")
    with EchoMQ(cluster.url, shards={"default": 4}) as app:
        assert app.jobs("default").counts()["pending"] == 5


async def test_duplicates_share_a_result_and_workers_free_the_keys(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, namespace="shop", shards={"default": 4}) as app:

        @app.task(name="echo", unique=Unique(by=["key"]))
        async def echo(key: int, text: str) -> str:
            return text

        tasks = [echo.options(lane=f"t{key}" if key % 2 else None) for key in range(12)]
        first = await echo.aenqueue_many([task.message(key, "first") for key, task in enumerate(tasks)])
        second = [await task.aenqueue(key, "second") for key, task in enumerate(tasks)]
        assert first == second
        assert len({shard_of(job) for job in second[::2]}) > 1

        def unique_keys() -> list[object]:
            replies = [*cluster.call_all("KEYS", "*}:de:*"), *cluster.call_all("KEYS", "*}:unique")]
            return [reply for reply in replies if reply]

        assert unique_keys()
        async with Worker(app, options=WorkerOptions(cleanup_interval=0.05)):
            assert await asyncio.gather(*[job.aresult(WAIT_TIMEOUT_S) for job in second]) == ["first"] * 12
            await asyncio.to_thread(wait_until, lambda: not unique_keys())
