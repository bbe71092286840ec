"""A managed server fails over behind one address, which is silent for longer than a lease."""

import asyncio

import pytest

from echomq import ConnectionOptions, EchoMQ, Worker, WorkerOptions
from tests.integration.engine.worker.helpers import poll_until
from tests.support.proxy import fault_proxy
from tests.support.servers import valkey_server
from tests.support.workers import running_worker


@pytest.mark.slow
@pytest.mark.parametrize(("lease", "timeout_s"), [(8, 1), pytest.param(30, 5, marks=pytest.mark.extended)])
async def test_running_jobs_complete_once(lease: float, timeout_s: float) -> None:
    started: list[int] = []
    may_finish = asyncio.Event()
    connection = ConnectionOptions(connect_timeout=timeout_s, reply_timeout=timeout_s)
    with valkey_server(exclusive=True) as server, fault_proxy(server.unix_path) as proxy:
        async with EchoMQ(proxy.url, connection=connection) as app:

            @app.task
            async def work(number: int) -> None:
                started.append(number)
                await may_finish.wait()

            for attempts in (1, 20):
                await work.options(max_attempts=attempts).aenqueue(attempts)
            async with running_worker(worker := Worker(app, options=WorkerOptions(lease=lease))):
                await poll_until(lambda: len(started) == 2)
                proxy.black_hole()
                await asyncio.sleep(lease + timeout_s)
                proxy.fail_over()
                await asyncio.sleep(lease * 0.75)  # Long enough for the reaper to have its turn.
                may_finish.set()
                await poll_until(lambda: worker.stats.completed + worker.stats.lost >= 2)
    assert (sorted(started), worker.stats.completed, worker.stats.lost) == ([1, 20], 2, 0)
