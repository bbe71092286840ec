"""`RateLimited(scope="key")` under `echomq worker` with its defaults."""

from pathlib import Path
from types import ModuleType

import pytest

from echomq.app import state_of
from echomq.protocol.gates.calls import get_gate_pauses, resume_gate
from echomq.protocol.keys import QueueKeys
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, parse_report, start_default_worker
from tests.support.servers import RealServer
from tests.support.workers import eventually, wait_for_counts

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.webhooks:app"
KEYS = QueueKeys("default")


class Endpoint:
    """The directory of an endpoint that asks for pauses of `seconds`."""

    def __init__(self, tasks: ModuleType, path: Path, seconds: float) -> None:
        self.path, self._run = path, state_of(tasks.app).backend.aio.runner.run
        path.mkdir()
        (path / "down").write_text(str(seconds))

    def requests(self) -> list[int]:
        return [int(line) for line in (self.path / "requests").read_text().split()]

    async def wait_for_blocked(self, count: int) -> None:
        async def is_reached() -> bool:
            return [each.waiting for each in (await self._run(get_gate_pauses(KEYS))).limiters] == [count]

        await eventually(is_reached)

    async def resume(self) -> None:
        (paused,) = (await self._run(get_gate_pauses(KEYS))).limiters
        assert await self._run(resume_gate(KEYS, paused.limiter))


async def test_dead_endpoint_gets_one_request_for_each_pause(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    async with start_default_worker(server.url, app=APP):
        for done, task in enumerate([tasks.deliver, tasks.deliver_in_thread, tasks.deliver_async]):
            dead = Endpoint(tasks, tmp_path / task.name, 3600)
            await task.aenqueue(str(dead.path), 0)
            await dead.wait_for_blocked(1)
            await task.aenqueue_many([(str(dead.path), event) for event in range(1, 10)])
            await (await task.aenqueue(str(tmp_path), 0)).aresult(timeout=WAIT_TIMEOUT_S)
            for _ in range(2):
                await dead.wait_for_blocked(10)
                await dead.resume()
            await dead.wait_for_blocked(10)
            assert dead.requests() == [0, 0, 0]
            (dead.path / "down").unlink()
            await dead.resume()
            await wait_for_counts(tasks.app.ajobs("default"), completed=11 * (done + 1))
            assert sorted(dead.requests()[3:]) == list(range(10))


@pytest.mark.extended
async def test_killed_probe_is_followed_by_one_job(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    dead = Endpoint(tasks, tmp_path / "dead", 3600)
    async with start_default_worker(server.url, app=APP):
        await tasks.deliver.aenqueue(str(dead.path), 0)
        await dead.wait_for_blocked(1)
        await tasks.deliver.aenqueue_many([(str(dead.path), event) for event in range(1, 10)])
        await dead.wait_for_blocked(10)
        (dead.path / "crash").touch()
        await dead.resume()
        await dead.wait_for_blocked(10)
        assert len(dead.requests()) == 3


@pytest.mark.extended
async def test_burst_waits_for_a_short_pause_and_leaves_the_jobs_of_a_long_one(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    short, long = Endpoint(tasks, tmp_path / "short", 2), Endpoint(tasks, tmp_path / "long", 3600)
    await tasks.deliver_async.aenqueue_many([(str(each.path), event) for each in (short, long) for event in range(6)])
    async with start_default_worker(server.url, "--burst", "--log-format", "json", app=APP) as worker:
        await worker.wait_for_log("Burst is waiting")
        (short.path / "down").unlink()
        assert await worker.exit_code() == 0
    report = parse_report(worker.out[-1])
    assert (report["counts"]["completed"], report["left"]) == (6, {"limited": 6})
