"""Searching across queues and shards, on a server with and without the module and on a cluster."""

from collections.abc import Iterator
from itertools import count

import pytest

from echomq import EchoMQ, Worker
from echomq.testing import memory_app
from tests.support.connection import execute
from tests.support.search import afind_jobs
from tests.support.servers import RealServer
from tests.support.topologies import cluster_deployment
from tests.support.workers import eventually, fast_options, running_worker, wait_for_counts

_namespaces = (f"search{number}" for number in count())


@pytest.fixture(scope="module", params=["server", "module_server", pytest.param("cluster", marks=pytest.mark.slow)])
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "cluster":
        with cluster_deployment(primaries=3, replicas=0) as cluster:
            yield cluster.url
    else:
        server = request.getfixturevalue(request.param)
        yield server.url
        server.execute("FLUSHALL")


async def test_jobs_of_every_shard_are_found_before_and_after_they_run(url: str) -> None:
    async with EchoMQ(url, namespace=next(_namespaces), shards={"orders": 3}) as app:

        @app.task(queue="orders", tags=["order:{order}", "all"], backoff=3600)
        async def ship(order: int) -> None:
            if order % 4 == 0:
                raise OSError(f"order {order} is stuck")

        jobs = await ship.aenqueue_many((order,) for order in range(8))
        jobs += [await ship.options(lane=f"t{order}").aenqueue(order) for order in range(8, 12)]
        other = await ship.options(queue="other").aenqueue(5)
        inspector, everything = app.ainspector(), sorted(job.job_id for job in jobs)

        async def check_searches() -> None:
            for text in ("tag:order:5", "order=5"):
                assert {job.job_id for job in await afind_jobs(app, text)} == {jobs[5].job_id, other.job_id}
            for text in ("queue:orders tag:all", "queue:orders"):
                pages = [await inspector.jobs(text, limit=5)]
                while not pages[-1].is_complete:
                    pages.append(await inspector.jobs(text, limit=5, cursor=pages[-1].cursor))
                assert sorted(job.record.job_id for page in pages for job in page.jobs) == everything
                assert ([len(page.jobs) for page in pages], pages[-1].scanned) == ([5, 5, 2], 12)

        await check_searches()
        async with running_worker(Worker(app, "orders", options=fast_options())):
            await wait_for_counts(app.ajobs("orders"), completed=9, scheduled=3)
        await check_searches()
        assert (await inspector.queue_info("orders")).retrying == await inspector.count("tag:all state:retrying") == 3
        *_, summary = [summary async for summary in inspector.scan_errors()]
        assert [(group.state, group.message, group.count) for group in summary.groups] == [
            ("retrying", "order … is stuck", 3)
        ]


async def test_worker_frees_the_index_of_jobs_that_are_not_in_the_history(server: RealServer) -> None:
    async with EchoMQ(server.url, namespace=next(_namespaces)) as app:

        @app.task(tags=["order:{order}"])
        async def ship(order: int) -> None: ...

        for job in await ship.aenqueue_many((order,) for order in range(5)):
            await job.acancel()
            await app.ajobs("default").remove(job.job_id)  # Tags last as long as the tombstone.
        keys = [(app.ajobs("default").keys.base + name).decode() for name in (b"tags", b"tags:due", b"tags:done")]
        assert execute(server, "EXISTS", *keys) == 2

        async def is_freed() -> bool:
            return not execute(server, "EXISTS", *keys)

        async with running_worker(Worker(app, options=fast_options(maintenance_batch_size=2))):
            await eventually(is_freed)


def test_bulk_action_counts_the_jobs_that_leave_its_argument_to_the_default() -> None:
    app = EchoMQ()

    @app.task
    def notify(data: dict[str, str], channel: str = "mail") -> None: ...

    with memory_app(app):
        notify.enqueue_many([({}, "mail"), ({}, "sms"), ({},), ({"channel": "sms"},)])
        for changed in (1, 0):
            result = app.bulk().cancel("channel=mail")
            assert (result.changed, result.skipped) == (changed, {"no_argument": 2})
        assert app.inspector().count("without:data") == 0
        assert app.bulk().cancel("without:channel").changed == 2
