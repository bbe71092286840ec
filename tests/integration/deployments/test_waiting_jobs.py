"""Jobs wait for children that run on other cluster nodes, and for signals."""

from echomq import Context, EchoMQ, Worker
from echomq.workflows import group
from tests.support.topologies import ClusterDeployment
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, wait_for_counts


async def test_jobs_wait_for_children_on_other_queues_and_shards(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, namespace="ns", shards={"parents": 3, "children": 3}) as app:

        @app.task(name="square", queue="children")
        async def square(number: int) -> int:
            return number * number

        @app.task(name="sum_squares", queue="parents", max_attempts=1)
        async def sum_squares(ctx: Context, count: int) -> int:
            return sum(await ctx.await_for("children", group(square.node(number) for number in range(count))))

        jobs = [await sum_squares.options(lane=count).aenqueue(count) for count in range(6)]
        async with running_worker(Worker(app, ["parents", "children"], options=fast_options())):
            assert [await job.aresult(WAIT_TIMEOUT_S) for job in jobs] == [0, 0, 1, 5, 14, 30]


async def test_signals_reach_jobs_that_wait_on_any_shard(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, namespace="signals", shards={"orders": 3}) as app:

        @app.task(name="order", queue="orders", max_attempts=1)
        def order(ctx: Context) -> list[int | None]:
            attempt = ctx.step("attempt", lambda: ctx.attempt)
            signal = ctx.wait_for_signal("paid", timeout=600, value_type=int)
            return [attempt, signal.value if signal else None]

        jobs = [await order.options(lane=lane).aenqueue() for lane in range(6)]
        async with running_worker(Worker(app, "orders", options=fast_options())):
            await wait_for_counts(app.ajobs("orders"), scheduled=6)
            for amount, job in enumerate(jobs):
                await order.handle(job.job_id).asignal("paid", amount)
            assert [await job.aresult(WAIT_TIMEOUT_S) for job in jobs] == [[1, amount] for amount in range(6)]
