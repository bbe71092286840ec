"""Tests for `echomq worker` with log handlers that are slow, hang or fail."""

import asyncio
import logging
import re
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import WorkerCommand, health_port, start_worker, wait_for_status
from tests.faults.runtime.test_health import HEALTH_FLAGS
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow


@asynccontextmanager
async def deploy(
    server: RealServer, gate: Path, handlers: str, *flags: str, **environ: Any
) -> AsyncIterator[tuple[EchoMQ, WorkerCommand]]:
    server.execute("FLUSHALL")
    target = "tests.faults.runtime.alerting:app"
    environ |= {"GATE": str(gate), "HANDLERS": handlers, "POOLED": "1"}
    async with EchoMQ(server.url) as app, start_worker(server.url, *flags, app=target, **environ) as worker:
        yield app, worker


def failed_jobs(lines: list[str]) -> list[str]:
    return re.findall(r"no attempts left.*job_id=(\w+)", "\n".join(lines))


@pytest.mark.parametrize("handlers", ["mail", "mail stream"])
async def test_slow_mail_delays_neither_jobs_nor_the_console(server: RealServer, gate: Path, handlers: str) -> None:
    async with deploy(server, gate, handlers, *HEALTH_FLAGS) as (app, worker):
        for _ in range(10):
            await app.task_by_name("fail").aenqueue()
        await worker.wait_for_output("Connecting")
        await worker.wait_for_log("no attempts left", times=10)
        await app.task_by_name("succeed").aenqueue()
        await worker.wait_for_log("Job completed")
        await wait_for_status(await health_port(worker), "/live", 200)
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("Received SIGTERM")
        await asyncio.to_thread(gate.touch)
        assert await worker.exit_code() == 0
    assert len(failed_jobs(worker.out)) == 10
    assert failed_jobs(worker.out) == failed_jobs(worker.log)


@pytest.mark.extended
@pytest.mark.parametrize("environ", [{"THREADS": "1"}, {"ECHOMQ_PROCESS_POOL_SIZE": "2"}], ids=["threads", "processes"])
async def test_task_that_holds_a_handlers_lock_delays_no_other_job(
    server: RealServer, gate: Path, environ: dict[str, str]
) -> None:
    async with deploy(server, gate, "mail", **environ) as (app, worker):
        await app.task_by_name("succeed").aenqueue(level=logging.ERROR)
        await worker.wait_for_output("Connecting")
        for count in (1, 2):
            await app.task_by_name("fail").aenqueue()
            await worker.wait_for_log("no attempts left", times=count)
        await asyncio.to_thread(gate.touch)
        await worker.wait_for_output("Mailed", times=3)


async def test_failing_handler_is_reported_once_per_process_and_fails_no_job(server: RealServer, gate: Path) -> None:
    await asyncio.to_thread(gate.touch)
    async with deploy(server, gate, "chat mail") as (app, worker):
        for count in (1, 2):
            await app.task_by_name("fail").aenqueue()
            await worker.wait_for_output("Mailed", times=count)
        await app.task_by_name("succeed").aenqueue()
        await worker.wait_for_log("Job completed")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    # The worker process and the task process each report the handler.
    for text, count in {
        "Worker started": 1,
        "Low on stock": 1,
        "ChatHandler fails": 2,
        "ConnectionRefusedError": 2,
    }.items():
        assert sum(text in line for line in worker.log) == count, text


async def test_handler_can_use_the_database_and_enqueue(server: RealServer, gate: Path) -> None:
    async with deploy(server, gate, "database") as (app, worker):
        for count in (1, 2):
            await app.task_by_name("fail").aenqueue()
            await worker.wait_for_log("Job completed", times=count)
            await worker.wait_for_output("Closed connections", times=count)
    assert [line for line in worker.out if "Has connection" in line] == ["Has connection: False"] * 2


@pytest.mark.parametrize(
    "flags",
    [
        ("--shutdown-timeout=0.1",),
        pytest.param(("--shutdown-timeout=0.1", "--single-process"), marks=pytest.mark.extended),
        pytest.param(("--shutdown-timeout=none",), marks=pytest.mark.extended),
    ],
)
async def test_hung_handler_does_not_prevent_a_clean_exit(
    server: RealServer, gate: Path, flags: tuple[str, ...]
) -> None:
    async with deploy(server, gate, "mail", *flags) as (app, worker):
        await app.task_by_name("fail").aenqueue()
        await worker.wait_for_output("Connecting")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert any("Dropped 1 " in line for line in worker.log)


@pytest.mark.extended
async def test_forced_exit_reaches_the_handlers(server: RealServer, gate: Path) -> None:
    await asyncio.to_thread(gate.touch)
    async with deploy(server, gate, "mail", "--shutdown-timeout=0") as (app, worker):
        await app.task_by_name("hang").aenqueue()
        await worker.wait_for_output("Hanging")
        worker.signal(signal.SIGTERM)
        await worker.wait_for_output("Forcing exit")
