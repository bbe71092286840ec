"""Memory follows what is live (cases 41 and 43): neither the server nor a long-lived program grows with what ended."""

import asyncio
import gc
import linecache
import sys
import time
import tracemalloc
from collections.abc import Awaitable, Callable, Iterator
from itertools import pairwise

import pytest

from echomq import EchoMQ
from echomq.client._sync.jobs import SyncJobs
from echomq.protocol.records import ClaimedMany, Completed, Completion, Finished
from echomq.worker import Worker, WorkerOptions
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import PATIENCE_S, eventually, running_worker, wait_for_counts

JOBS = 2_000
KEPT_MS = 600_000


@pytest.fixture
def server() -> Iterator[RealServer]:
    with valkey_server() as started:
        yield started


def a_round(jobs: SyncJobs, *, result_ttl_ms: int | None = None) -> None:
    """Admit, claim, log, complete and, where results are kept for long, read them."""
    ids = [answer.job_id for answer in jobs.enqueue_many([b"payload"] * JOBS)]
    while isinstance(claimed := jobs.claim_many(lease_ms=60_000, size=500), ClaimedMany) and claimed.jobs:
        jobs.add_log(claimed.jobs[0].job_id, b"begun", token=claimed.jobs[0].token)
        done = [Completion(each.job_id, each.token, b"result", result_ttl_ms) for each in claimed.jobs]
        assert {type(answer) for answer in jobs.complete_many(done)} == {Completed}
    if result_ttl_ms == KEPT_MS:
        assert {type(answer) for answer in jobs.get_results(ids)} == {Finished}


def keys_of(server: RealServer) -> int:
    return int(server.execute("DBSIZE").lstrip(b":"))


def test_completed_jobs_leave_nothing_on_the_server(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs_sync("q")
        a_round(jobs)
        after_one = keys_of(server)
        for _ in range(3):
            a_round(jobs)
        assert keys_of(server) == after_one


def test_kept_results_go_when_their_time_is_over(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs_sync("q")
        a_round(jobs)
        without = keys_of(server)
        a_round(jobs, result_ttl_ms=500)
        deadline = time.monotonic() + 30
        while keys_of(server) > without:
            assert time.monotonic() < deadline
            time.sleep(0.05)  # the server expires keys in its own time and tells nobody


def test_a_long_lived_program_does_not_grow(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs_sync("q")
        tracemalloc.start()
        try:
            for _ in range(2):
                a_round(jobs, result_ttl_ms=KEPT_MS)
            gc.collect()
            before, _ = tracemalloc.get_traced_memory()
            for _ in range(3):
                a_round(jobs, result_ttl_ms=KEPT_MS)
            gc.collect()
            after, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert after - before < 64 * 1024  # six thousand jobs; a hundred bytes for each would be ten times that


async def grown_blocks(a_round: Callable[[], Awaitable[None]]) -> int:
    """Return how many more objects of Python take memory after a round than before it.

    It is the least that any of some rounds has added: what is made once, at whatever moment, is no growth.
    """
    counts = []
    for _ in range(4):
        await a_round()
        linecache.clearcache()  # a warning that shows where the loop stands brings whole files in
        gc.collect()
        counts.append(sys.getallocatedblocks())
    return min(after - before for before, after in pairwise(counts))


async def test_a_worker_takes_no_more_memory_after_forty_thousand_jobs_than_after_ten_thousand(
    server: RealServer,
) -> None:
    done, size = 0, 10_000
    async with EchoMQ(server.url) as app:

        @app.task(queue="q")
        async def nothing(number: int) -> None: ...

        async def a_round() -> None:
            nonlocal done
            await nothing.enqueue_many([(number,) for number in range(size)])
            done += size
            await wait_for_counts(app.jobs("q"), completed=done, active=0)

        async with running_worker(Worker(app, options=WorkerOptions(concurrency=100))):
            grown = await grown_blocks(a_round)
    assert grown < size / 10  # an object for each job would be ten times that


async def test_a_program_that_awaits_results_by_their_handles_does_not_grow_and_leaves_no_keys(
    server: RealServer,
) -> None:
    size = 2_000
    async with EchoMQ(server.url) as app:

        @app.task(queue="q", result_ttl=5)
        async def double(number: int) -> int:
            return 2 * number

        async def a_round() -> None:
            handles = await double.enqueue_many([(number,) for number in range(size)])
            results = await asyncio.gather(*[handle.result(timeout=PATIENCE_S) for handle in handles])
            assert results == [2 * number for number in range(size)]

        async with running_worker(Worker(app, options=WorkerOptions(concurrency=100))):
            handle = await double.enqueue(1)
            await handle.result(timeout=PATIENCE_S)
            keys = keys_of(server)
            grown = await grown_blocks(a_round)

            async def are_gone() -> bool:
                return keys_of(server) <= keys

            await eventually(are_gone)
    assert grown < size / 4  # an object for each result would be four times that
