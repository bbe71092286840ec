"""A burst ends when nothing is left to do, whether an idle worker's asks are kept by the server or not."""

from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.faults.runtime.helpers import parse_report, start_worker
from tests.support.servers import RealServer, built_module, valkey_server

JSON = ("--log-format", "json")
TWO = ("--processes", "2", "--concurrency", "1", "--queues", "mail")


@pytest.fixture(scope="module", params=["scripts", "module"])
def server(request: pytest.FixtureRequest) -> Iterator[RealServer]:
    """A server that can keep asks, and one that cannot."""
    module = built_module() if request.param == "module" else None
    if request.param == "module" and module is None:
        pytest.skip("no C compiler, so there is no module")
    with valkey_server(*(("--loadmodule", str(module)) if module else ())) as started:
        yield started


@pytest.mark.parametrize("queues", ["mail", "mail,bills"])
async def test_a_burst_that_has_run_jobs_ends(server: RealServer, shop: ModuleType, queues: str) -> None:
    """While it asks again nothing comes, pauses or falls due that would end a kept ask."""
    await shop.greet.enqueue("first")
    async with start_worker(server.url, *JSON, "--burst", "--queues", queues) as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert (report["why"], report["counts"]["completed"]) == ("nothing is left to do", 1)


async def test_paused_queues_and_later_jobs_do_not_keep_a_burst_that_has_run_jobs(
    server: RealServer, shop: ModuleType
) -> None:
    await shop.app.jobs("bills").pause()
    await shop.nothing.enqueue()
    await shop.greet.enqueue("now")
    await shop.greet.options(delay=3_600).enqueue("later")
    async with start_worker(server.url, *JSON, "--burst") as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["counts"]["completed"] == 1
    assert (await shop.app.jobs("bills").counts(("pending",)))["pending"] == 1
    assert (await shop.app.jobs("mail").counts(("schedule",)))["schedule"] == 1


async def test_a_burst_does_all_there_is_and_what_comes_of_it(server: RealServer, shop: ModuleType) -> None:
    await shop.chain.enqueue(40)
    await shop.nothing.options(delay=0.3).enqueue()  # not due when the burst begins, and while the chain runs perhaps
    await shop.greet.options(delay=3_600).enqueue("later")
    for number in range(20):
        await shop.greet.options(lane=f"l{number % 3}").enqueue(str(number))
    async with start_worker(server.url, *JSON, "--burst") as worker:
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert report["why"] == "nothing is left to do"
    assert report["counts"]["completed"] in (61, 62)
    assert (await shop.app.jobs("mail").counts(("schedule",)))["schedule"] == 1


async def test_a_burst_without_work_ends(server: RealServer, shop: ModuleType) -> None:
    await shop.app.jobs("bills").pause()
    await shop.nothing.enqueue()
    async with start_worker(server.url, *JSON, "--burst") as worker:
        assert await worker.exit_code() == 0
    assert parse_report(worker.out[-1])["counts"]["claimed"] == 0


async def test_a_burst_of_several_processes_ends_when_all_is_done(server: RealServer, shop: ModuleType) -> None:
    for number in range(50):
        await shop.greet.enqueue(str(number))
    async with start_worker(server.url, *TWO, "--burst") as worker:
        assert await worker.exit_code() == 0
    assert worker.out[-1].startswith("stopped (nothing is left to do): 50 completed")
    assert sum(line.startswith("stopped") for line in worker.out) == 1
    assert sum(line.startswith("greets") for line in worker.out) == 50
