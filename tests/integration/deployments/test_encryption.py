"""Encrypted jobs on the shards of a cluster."""

import asyncio

import pytest

from echomq import Context, EchoMQ, Limit, Worker
from echomq.workflows import chain, group
from tests.support.topologies import ClusterDeployment
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.mark.slow
async def test_keys_results_output_and_workflows_work_across_nodes(cluster: ClusterDeployment) -> None:
    app = EchoMQ(cluster.url, shards={"default": 6}, encryption_keys=["k" * 32, "hash:" + "h" * 32])

    @app.task(name="greet", unique=True, limit=Limit(concurrency=1, key="name"))
    def greet(ctx: Context, name: str) -> str:
        ctx.emit(name)
        return ctx.step("format", "Hello, {}".format, name)

    @app.task(name="join")
    def join(parts: list[str]) -> str:
        return "".join(parts)

    names = [f"user {number}" for number in range(12)]
    async with app, EchoMQ(cluster.url, shards={"default": 6}) as keyless, asyncio.timeout(WAIT_TIMEOUT_S):
        jobs = [await greet.aenqueue(name) for name in names]
        assert [await greet.aenqueue(name) for name in names] == jobs
        record = await keyless.ahistory().get(jobs[0].job_id, queues=["default"])
        assert record is not None
        assert (record.task, record.arguments) == ("greet", None)
        workflow = await chain(group([join.node([name]) for name in names]), join.node()).aenqueue()
        async with running_worker(Worker(app, options=fast_options())):
            assert [await job.aresult() for job in jobs] == [f"Hello, {name}" for name in names]
            assert [chunk.value for job in jobs async for chunk in job.aoutput()] == names
            assert await workflow.aresult() == "".join(names)
