"""A job waits for children that run on other cluster nodes."""

from echomq import Context, EchoMQ, Worker
from echomq.workflows import group
from tests.support.topologies import ClusterDeployment
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


async def test_jobs_wait_for_children_on_other_queues_and_shards(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, namespace="ns", shards={"parents": 3, "children": 3}) as app:

        @app.task(name="square", queue="children")
        async def square(number: int) -> int:
            return number * number

        @app.task(name="sum_squares", queue="parents", max_attempts=1)
        async def sum_squares(ctx: Context, count: int) -> int:
            return sum(await ctx.await_for(group(square.step(number) for number in range(count))))

        jobs = [await sum_squares.options(lane=count).aenqueue(count) for count in range(6)]
        async with running_worker(Worker(app, ["parents", "children"], options=fast_options())):
            assert [await job.aresult(WAIT_TIMEOUT_S) for job in jobs] == [0, 0, 1, 5, 14, 30]
