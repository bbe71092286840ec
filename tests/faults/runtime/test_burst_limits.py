"""Which jobs `echomq worker --burst` waits for, and what it reports about the others."""

import asyncio
import signal
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.faults.runtime.helpers import WorkerCommand, parse_report, start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.runtime.limited:app"
WAITING = "Burst is waiting"


def extended(*values: object) -> Any:
    return pytest.param(*values, marks=pytest.mark.extended)


def start_burst(server: RealServer, *flags: str) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_default_worker(server.url, "--burst", "--log-format", "json", *flags, app=APP)


async def finish(worker: WorkerCommand) -> tuple[int, dict[str, int]]:
    """Return the number of completed jobs, and those that are left."""
    assert await worker.exit_code() == 0
    report = parse_report(worker.out[-1])
    assert (report["reason"] == "no jobs left") == (not report["left"])
    return report["counts"]["completed"], report["left"]


async def test_runs_all_jobs_of_a_rate_limited_task(server: RealServer, limited: ModuleType) -> None:
    await limited.slow_rate.aenqueue_many([()] * 6)
    async with start_burst(server) as worker:
        assert limited.slow_rate.name in await worker.wait_for_log(WAITING)
        assert await finish(worker) == (6, {})


@pytest.mark.parametrize(
    ("task", "flag"),
    [("quota", "--single-process"), ("sharded_rate", "--processes=2"), extended("rate", "--single-process")],
)
async def test_waits_for_the_limit_of_a_task(server: RealServer, limited: ModuleType, task: str, flag: str) -> None:
    await getattr(limited, task).options(lane="a").aenqueue_many([()] * 2)
    async with start_burst(server, flag) as worker:
        assert await finish(worker) == (2, {})


@pytest.mark.extended
@pytest.mark.parametrize("scope", ["queue", "lanes", "task"])
async def test_waits_for_the_rate_of_an_operator(server: RealServer, limited: ModuleType, scope: str) -> None:
    jobs = limited.app.ajobs("default")
    if scope == "task":
        await jobs.set_task_limits(limited.plain.name, rate="1/s")
    else:
        await jobs.set_limits(**{"rate" if scope == "queue" else "lane_rate": "1/s"})
    await limited.plain.options(lane="a").aenqueue_many([()] * 3)
    async with start_burst(server) as worker:
        assert await finish(worker) == (3, {})


@pytest.mark.parametrize("lane", [None, extended("a")])
async def test_waits_for_a_timed_pause(server: RealServer, limited: ModuleType, lane: str | None) -> None:
    await limited.refused_once.options(lane=lane).aenqueue(1)
    async with start_burst(server) as worker:
        assert await finish(worker) == (1, {})


@pytest.mark.parametrize(
    ("task", "limit"),
    [
        ("hold_slot", None),
        extended("hold_key", None),
        extended("hold", "concurrency"),
        extended("hold", "lane_concurrency"),
    ],
)
async def test_waits_for_a_slot_that_another_worker_holds(
    server: RealServer, limited: ModuleType, gate: Path, task: str, limit: str | None
) -> None:
    if limit:
        await limited.app.ajobs("default").set_limits(**{limit: 1})
    await getattr(limited, task).options(lane="a").aenqueue_many([(str(gate),)] * 3)
    async with start_default_worker(server.url, app=APP) as other:
        await other.wait_for_output("holding")
        other.signal(signal.SIGTSTP)  # It finishes its job without a deadline, and starts no other.
        async with start_burst(server) as worker:
            await worker.wait_for_log(WAITING)
            await asyncio.to_thread(gate.touch)
            assert await finish(worker) == (2, {})


@pytest.mark.parametrize("flag", ["--processes=2", extended("--single-process")])
async def test_reports_the_jobs_that_it_leaves(server: RealServer, limited: ModuleType, flag: str) -> None:
    jobs, lanes = limited.app.ajobs("default"), limited.app.alanes("default")
    await limited.app.ajobs("sharded").pause()
    for lane in "abcd":
        await limited.sharded_rate.options(lane=lane).aenqueue()
    await lanes.pause("paused")
    await limited.plain.options(lane="paused").aenqueue()
    await jobs.pause_task(limited.rate.name)
    await limited.rate.aenqueue_many([()] * 2)
    await limited.daily.aenqueue_many([()] * 3)
    await limited.costly.aenqueue_many([(6,)] * 3)
    await lanes.set_limits("daily", rate="1/d")
    await limited.plain.options(lane="daily").aenqueue_many([()] * 2)
    await limited.refused_once.options(lane="refused").aenqueue(3_600)
    await limited.ordered.aenqueue_many([("dies",)] * 3 + [("retries",)] * 2)
    await limited.plain.options(delay=600).aenqueue()
    await limited.sleep.aenqueue()

    @limited.app.task(name="unknown")  # type: ignore[untyped-decorator]
    async def unknown() -> None: ...

    await unknown.aenqueue()
    async with start_burst(server, flag) as worker:
        completed, left = await finish(worker)
    single = dict.fromkeys(("behind_job", "scheduled", "retrying", "sleeping", "unknown_task"), 1)
    assert (completed, left) == (3, {"paused": 7, "limited": 6, "behind_dead_job": 2, **single})
    assert parse_report(worker.out[-1])["reason"].startswith("20 jobs left: 7 paused, 6 ")


async def test_does_not_wait_for_the_pace_of_a_daily_quota(server: RealServer, limited: ModuleType) -> None:
    paced = limited.paced.options(lane="acme")
    await paced.aenqueue_many([(801,), (1,), (1,)])  # The others would start after 7 and 14 minutes.
    async with start_burst(server, "--single-process", "--concurrency=1") as worker:
        assert await finish(worker) == (1, {"limited": 2})


@pytest.mark.extended
async def test_does_not_wait_for_unrelated_running_jobs(server: RealServer, limited: ModuleType, gate: Path) -> None:
    await limited.hold.aenqueue(str(gate))
    async with start_default_worker(server.url, app=APP) as other:
        await other.wait_for_output("holding")
        await limited.ordered.aenqueue_many([("dies",)] * 2)
        async with start_burst(server) as worker:
            assert await finish(worker) == (0, {"behind_dead_job": 1, "active": 1})
