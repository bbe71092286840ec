"""An application that was used before a fork works in the parent and in every child."""

import asyncio
from functools import partial

import pytest

from echomq import EchoMQ
from echomq.protocol import Absent
from echomq.protocol.queries.records import StoredJob
from tests.faults.connector.test_fork import all_succeeded, in_child
from tests.integration.engine.helpers import run_ready_jobs
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.topologies import ClusterDeployment, sentinel_deployment

pytestmark = pytest.mark.slow

CHILDREN = 4
JOBS = 1000


async def read_back(app: EchoMQ, items: list[tuple[str, bytes]]) -> list[StoredJob | Absent]:
    async def round_trip(queue: str, payload: bytes) -> StoredJob | Absent:
        jobs = app.ajobs(queue)
        return await jobs.get_job((await jobs.enqueue(payload)).job_id)

    return await asyncio.gather(*(round_trip(*item) for item in items))


def read_back_sync(app: EchoMQ, items: list[tuple[str, bytes]]) -> list[StoredJob | Absent]:
    clients = {queue: app.jobs(queue) for queue in dict(items)}
    return [clients[queue].get_job(clients[queue].enqueue(payload).job_id) for queue, payload in items]


def check_fork(url: str, queues: list[str]) -> None:
    app = EchoMQ(url)

    @app.task(name="double", queue=queues[0])
    def double(number: int) -> int:
        return 2 * number

    def wait_for_result(number: int) -> None:
        handle = double.options(queue=f"results{number}").enqueue(number)
        run_ready_jobs(app, f"results{number}")
        assert handle.result(WAIT_TIMEOUT_S) == 2 * number

    def work(number: int) -> None:
        items = [(queues[index % len(queues)], b"%d %d" % (number, index)) for index in range(JOBS)]
        rows = asyncio.run(read_back(app, items)) if number % 2 else read_back_sync(app, items)
        assert [row.payload for row in rows if isinstance(row, StoredJob)] == [payload for _, payload in items]
        wait_for_result(number)

    with app:
        for queue in queues:
            app.jobs(queue).enqueue(b"before")
        wait_for_result(0)
        children = [in_child(partial(work, number)) for number in range(1, CHILDREN + 1)]
        work(0)
        assert all_succeeded(children)
        wait_for_result(0)
        pending = sum(app.jobs(queue).counts()["pending"] for queue in queues)
        assert pending == len(queues) + (CHILDREN + 1) * JOBS


def test_fork_on_cluster(cluster: ClusterDeployment) -> None:
    check_fork(cluster.url, [cluster.queue_on(node) for node in cluster.primaries])


@pytest.mark.extended
def test_fork_on_sentinel() -> None:
    with sentinel_deployment() as deployment:
        check_fork(deployment.url, ["mail"])
