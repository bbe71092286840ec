"""`echomq worker --burst`, with both kinds of long polling."""

from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.faults.runtime.helpers import parse_report, start_default_worker, start_signalled_worker
from tests.support.servers import RealServer, built_module, valkey_server

pytestmark = pytest.mark.slow

JSON_LOGS = ("--log-format", "json")
TWO_PROCESSES = ("--processes", "2", "--concurrency", "1", "--queues", "mail")


@pytest.fixture(scope="module", params=["scripts", "module"])
def server(request: pytest.FixtureRequest) -> Iterator[RealServer]:
    """A server without the native module and one with it."""
    module = built_module() if request.param == "module" else None
    if request.param == "module" and module is None:
        pytest.skip("the native module is not built")
    with valkey_server(*(("--loadmodule", str(module)) if module else ())) as started:
        yield started


@pytest.mark.parametrize("queues", ["mail", "mail,bills"])
@pytest.mark.sample(2)
async def test_exits_after_last_job(server: RealServer, shop: ModuleType, queues: str) -> None:
    """The final long poll must end even though no event wakes it."""
    await shop.greet.aenqueue("first")
    async with start_default_worker(server.url, *JSON_LOGS, "--burst", "--queues", queues) as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert (report["reason"], report["counts"]["completed"]) == ("no jobs left", 1)


@pytest.mark.sample(1)
async def test_ignores_paused_queues_and_future_jobs(server: RealServer, shop: ModuleType) -> None:
    await shop.app.ajobs("bills").pause()
    await shop.noop.aenqueue()
    await shop.greet.aenqueue("now")
    await shop.greet.options(delay=3_600).aenqueue("later")
    async with start_default_worker(server.url, *JSON_LOGS, "--burst") as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert (report["reason"], report["counts"]["completed"]) == ("2 jobs left: 1 paused, 1 scheduled for later", 1)
    assert (await shop.app.ajobs("bills").counts(("pending",)))["pending"] == 1
    assert (await shop.app.ajobs("mail").counts(("schedule",)))["schedule"] == 1


@pytest.mark.sample(1)
async def test_waits_for_jobs_that_limits_hold_back(server: RealServer, shop: ModuleType) -> None:
    await shop.app.alanes("mail").set_limits("slow", rate="1/500ms")
    await shop.greet.options(lane="slow").aenqueue_many([("a",), ("b",), ("c",)])
    async with start_default_worker(server.url, *JSON_LOGS, "--burst") as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
    assert (report["reason"], report["counts"]["completed"]) == ("no jobs left", 3)


@pytest.mark.sample(1)
@pytest.mark.smoke
async def test_runs_jobs_enqueued_by_other_jobs(server: RealServer, shop: ModuleType) -> None:
    await shop.chain.aenqueue(40)
    await shop.noop.options(delay=0.3).aenqueue()  # May or may not become due before the burst ends.
    await shop.greet.options(delay=3_600).aenqueue("later")
    for number in range(20):
        await shop.greet.options(lane=f"l{number % 3}").aenqueue(str(number))
    async with start_default_worker(server.url, *JSON_LOGS, "--burst") as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["left"] == {"scheduled": 63 - report["counts"]["completed"]}
    assert report["counts"]["completed"] in (61, 62)
    assert (await shop.app.ajobs("mail").counts(("schedule",)))["schedule"] == 1


@pytest.mark.parametrize("code", [0, 1])
@pytest.mark.sample(2)
async def test_continues_after_a_task_exits_its_process(server: RealServer, signalled: ModuleType, code: int) -> None:
    jobs = [await signalled.exit_once.options(max_attempts=2).aenqueue(code), await signalled.on_loop.aenqueue("/")]
    async with start_signalled_worker(server, "--burst", "--concurrency", "1") as worker:
        assert await worker.exit_code() == 0
    assert [await job.aresult(timeout=0) for job in jobs] == [2, 1]


@pytest.mark.sample(1)
async def test_exits_when_no_job_is_ready(server: RealServer, shop: ModuleType) -> None:
    await shop.app.ajobs("bills").pause()
    await shop.noop.aenqueue()
    async with start_default_worker(server.url, *JSON_LOGS, "--burst") as worker:
        assert await worker.exit_code() == 0
    assert parse_report(worker.out[-1])["counts"]["claimed"] == 0


@pytest.mark.sample(1)
async def test_supervisor_exits_after_all_processes_finish(server: RealServer, shop: ModuleType) -> None:
    for number in range(50):
        await shop.greet.aenqueue(str(number))
    async with start_default_worker(server.url, *TWO_PROCESSES, "--burst") as worker:
        assert await worker.exit_code() == 0
    assert worker.out[-1].startswith("Worker stopped (no jobs left): 50 completed")
    assert sum(line.startswith("Worker stopped") for line in worker.out) == 1
    assert sum(line.startswith("hello") for line in worker.out) == 50
