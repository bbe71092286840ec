"""Guarantees while releases overlap and operators intervene, on a real server."""

import asyncio

from echomq import EchoMQ, JobState, Limit, Unique, Worker
from echomq.cli.exit_codes import ExitCode
from tests.support.cli import cli
from tests.support.orders import owe_refund
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


async def test_limit_and_uniqueness_hold_while_a_renamed_task_is_deployed(server: RealServer) -> None:
    started, may_end = asyncio.Queue[int](), asyncio.Event()

    async def run(seat: int) -> None:
        started.put_nowait(seat)
        await may_end.wait()

    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as old, EchoMQ(server.url) as new, asyncio.timeout(WAIT_TIMEOUT_S):
        book = old.task(name="book", unique=True, limit=Limit(concurrency=1))(run)
        limit = Limit(concurrency=1, name="book")
        reserve = new.task(name="reserve", aliases=["book"], unique=Unique(name="book"), limit=limit)(run)
        async with running_worker(Worker(old, options=fast_options(concurrency=1))):
            first = await book.aenqueue(1)
            assert await started.get() == 1
            async with running_worker(Worker(new, options=fast_options())):
                assert (await reserve.aenqueue(1)).job_id == first.job_id
                second = await reserve.aenqueue(2)
                while (await second.astatus()).state is not JobState.BLOCKED:  # noqa: ASYNC110 - has no event
                    await asyncio.sleep(0.01)
                assert started.empty()
                may_end.set()
                assert await started.get() == 2


def test_commands_keep_a_job_that_owes_an_undo_unless_forced(server: RealServer) -> None:
    server.execute("FLUSHALL")
    with EchoMQ(server.url) as app:
        job, url = owe_refund(app), f"--url {server.url}"
        with Worker(app, options=fast_options()):
            wait_until(lambda: job.status().state is JobState.DEAD)
        assert cli(f"job remove default dead --yes --json {url}").data["skipped"] == {"has_undos": 1}
        assert "job retry" in cli(f"job remove {job.job_id} --yes {url}", code=ExitCode.PRECONDITION_FAILED).stderr
        cli(f"job retry {job.job_id} {url}")
        assert "undos" in cli(f"queue purge default --yes {url}").stderr
        assert "undos" in cli(f"queue purge default {url}", reply="y").stderr
        assert cli(f"job remove {job.job_id} --yes --force --json {url}").data["removed"]
