"""Stopping a job neither separates a commit from its jobs, nor harms the jobs beside it."""

import asyncio
import random
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from echomq import EchoMQ, JobCancelledError, JobFailedError, JobHandle
from tests.faults.runtime.helpers import WorkerCommand, start_worker
from tests.integration.django.harness import TIMEOUT_S, Project, wait_until
from tests.support.postgres import Postgres
from tests.support.servers import RealServer

pytestmark = pytest.mark.postgres

StartWorker = Callable[..., AbstractAsyncContextManager[WorkerCommand]]

WAYS_TO_COMMIT = range(4)
SLOW_COMMITS = """
CREATE FUNCTION pause() RETURNS trigger AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NULL; END' LANGUAGE plpgsql;
CREATE CONSTRAINT TRIGGER pause AFTER INSERT ON demo_note INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pause()
"""


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(self.path)}\r\n\r\n{self.path}".encode())


@pytest.fixture
def start(project: Project, postgres: Postgres, valkey: RealServer) -> Iterator[StartWorker]:
    """Starts a worker for `cases.stopping`. Nothing serves the queue of its receipts."""
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres"}
    only_these_tasks = {"IMPORTS": ["cases.stopping"], "AUTODISCOVER": False}
    project.configure(DATABASES={"default": database}, ECHOMQ=only_these_tasks, ROOT_URLCONF=None)
    postgres.query("CREATE TABLE demo_note (id bigserial PRIMARY KEY, text text)")
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as echo:
        threading.Thread(target=echo.serve_forever, args=[0.01]).start()
        environ: dict[str, Any] = postgres.environ | {
            "OVERRIDES": project.environ["OVERRIDES"],
            "DJANGO_SETTINGS_MODULE": "settings",
            "ECHOMQ_PROCESS_POOL_SIZE": "1",
            "REDIS_URL": valkey.url.replace("valkey", "redis", valkey.url.startswith("valkey")),
            "ECHO_URL": f"http://127.0.0.1:{echo.server_port}",
        }
        target = "echomq.contrib.django.worker:app"
        yield partial(start_worker, valkey.url, "-Q", "default", app=target, cwd=project.path, **environ)
        echo.shutdown()


@pytest.fixture
async def app(valkey: RealServer) -> AsyncIterator[EchoMQ]:
    async with EchoMQ(valkey.url) as app:
        yield app


async def count_orders(app: EchoMQ, postgres: Postgres) -> int:
    """Return the number of committed rows, and check that each has its job."""
    wait_until(lambda: not postgres.query("SELECT 1 FROM pg_stat_activity WHERE query = 'COMMIT' AND state = 'active'"))
    orders = len(postgres.query("SELECT 1 FROM demo_note"))
    assert (await app.ajobs("mail").counts(("pending",)))["pending"] == orders > 0
    return orders


async def expect_failures(jobs: list[JobHandle[Any]], reason: str) -> None:
    for job in jobs:
        with pytest.raises((JobFailedError, JobCancelledError), match=reason):
            await job.aresult(timeout=TIMEOUT_S)


async def test_every_committed_row_has_its_job(start: StartWorker, app: EchoMQ, postgres: Postgres) -> None:
    async def start_ordering(*kinds: str, **options: Any) -> list[JobHandle[Any]]:
        tasks = [app.task_by_name(f"order_{kind}").options(**options) for kind in kinds]
        jobs = [await task.aenqueue(way) for task in tasks for way in WAYS_TO_COMMIT]
        awaited = set() if options else {(str(job.job_id),) for job in jobs}
        await asyncio.to_thread(wait_until, lambda: awaited <= set(postgres.query("SELECT text FROM demo_note")))
        return jobs

    postgres.query(SLOW_COMMITS)
    arguments = ("--concurrency=20", "--process-pool-size=8", "--preload", "--shutdown-timeout=0")
    async with start(*arguments, POOLED="1") as worker:
        jobs = await start_ordering("thread", "process", "async")
        for job in jobs:
            await job.acancel()
        await expect_failures(jobs, "cancelled")
        earlier_orders = await count_orders(app, postgres)

        await expect_failures(await start_ordering("default", "plain", "process", "async", timeout=1), "timed out")
        assert await count_orders(app, postgres) > earlier_orders

        await start_ordering("default", "plain", "thread", "process", "async")
        worker.signal(signal.SIGTERM)
        await worker.exit_code()
        await count_orders(app, postgres)


async def test_commit_that_hangs_gets_its_process_replaced(start: StartWorker, app: EchoMQ, postgres: Postgres) -> None:
    postgres.query(SLOW_COMMITS.replace("0.1", "3600"))
    task, hanging = app.task_by_name("order_plain"), "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    async with start("--preload", "--shutdown-timeout=0") as worker:
        await expect_failures([await task.options(timeout=2).aenqueue(0)], "was replaced")
        await task.aenqueue(0)
        await asyncio.to_thread(wait_until, lambda: len(postgres.query(hanging)) == 2)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("during a database commit")


async def test_task_that_ignores_database_errors_stops(start: StartWorker, app: EchoMQ) -> None:
    async with start("--preload"):
        for kind, count in (("plain", 40), ("process", 4)):
            task = app.task_by_name(f"ignore_errors_{kind}")
            jobs = [await task.options(timeout=0.05 + each / 1000).aenqueue() for each in range(count)]
            await expect_failures(jobs, "timed out")


@pytest.mark.parametrize(
    ("first_seed", "stops", "cancel_timeout"),
    [
        (0, 200, 60),  # On a busy machine, the default of 2 seconds would make this a test of its speed.
        *(pytest.param(seed, 2_000, 2, marks=pytest.mark.extended) for seed in range(0, 10_000, 2_000)),
    ],
)
async def test_stops_at_random_moments_harm_no_other_job(
    start: StartWorker, app: EchoMQ, postgres: Postgres, first_seed: int, stops: int, cancel_timeout: int
) -> None:
    """The pools are so small that a few leaked connections would block every job. To see the counts, pass `-rP`."""
    task, rng = app.task_by_name("mixed"), random.Random(first_seed)

    async def stop(seed: int) -> None:
        delay_s = rng.uniform(0.005, 0.1)
        if seed % 4:
            await expect_failures([await task.options(timeout=delay_s).aenqueue(seed, is_endless=True)], "timed out")
            return
        job = await task.aenqueue(seed, is_endless=True)
        while (await job.astatus()).state == "pending":  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await asyncio.sleep(delay_s)
        await job.acancel()
        await expect_failures([job], "cancelled")

    async def keep_a_slot_busy() -> None:
        for seed in seeds:
            await stop(seed)
            if seed % 5 == 4:
                await (await task.aenqueue(seed, is_endless=False)).aresult(timeout=TIMEOUT_S)

    seeds = iter(range(first_seed, first_seed + stops))
    async with start(POOL_SIZE="3", CANCEL_TIMEOUT=str(cancel_timeout)) as worker:
        await (await task.aenqueue(0, is_endless=False)).aresult(timeout=TIMEOUT_S)
        await asyncio.gather(*(keep_a_slot_busy() for _ in range(10)))
        orders = await count_orders(app, postgres)
    replaced = sum(") started" in line for line in worker.log) - 1
    print(f"{stops} stops, {stops // 5} other jobs, {orders} committed rows, {replaced} processes replaced")
    assert replaced == 0
