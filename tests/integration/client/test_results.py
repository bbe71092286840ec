"""Results of tasks, awaited from a real server: values, failures, waits that end, links that are lost."""

import asyncio
import logging
import re
import threading
import time
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq.client import backend
from echomq.client._async.jobs import AsyncJobs
from echomq.client._sync.jobs import SyncJobs
from echomq.client.results import diagnostics
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ClosedError, DecodeError, JobFailedError, ResultNotFoundError, ResultTimeoutError
from echomq.protocol.records import Page
from echomq.tasks import JobHandle
from tests.integration.client.helpers import claim_one, define_double, define_no_result, run_ready_jobs
from tests.support.servers import RealServer, valkey_server

# --- ends -----------------------------------------------------------------------------------------------------------


def test_plain_code_gets_the_value_that_the_task_returned(app: EchoMQ, queue: str) -> None:
    handle = define_double(app, queue).enqueue_sync(21)
    worker = threading.Timer(0.05, run_ready_jobs, (app, queue))
    worker.start()
    assert handle.result_sync(timeout=30) == 42
    assert handle.result_sync() == 42  # as long as it is kept
    worker.join()


async def test_asyncio_gets_the_value_that_the_task_returned(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        waiting = [asyncio.ensure_future(handle.result(timeout=30)) for _ in range(3)]
        await asyncio.sleep(0)
        await asyncio.to_thread(run_ready_jobs, app, queue)
        assert await asyncio.gather(*waiting) == [42] * 3
        assert await handle.result() == 42


async def test_a_job_that_is_dead_raises_its_error(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        one = await asyncio.to_thread(claim_one, app, queue)
        await app.jobs(queue).bury(one.job_id, one.token, error="ZeroDivisionError: by nothing\nand more")
        with pytest.raises(JobFailedError, match="ZeroDivisionError: by nothing") as failed:
            await handle.result(timeout=30)
        assert (failed.value.attempts, failed.value.error) == (1, "ZeroDivisionError: by nothing\nand more")
        with pytest.raises(JobFailedError):
            await asyncio.to_thread(handle.result_sync, 30)


async def test_a_result_that_is_not_there_any_more_says_so(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        await app.jobs(queue).remove(handle.job_id)
        with pytest.raises(ResultNotFoundError, match="removed"):
            await handle.result(timeout=30)
        with pytest.raises(ResultNotFoundError, match="removed"):
            await asyncio.to_thread(handle.result_sync, 30)


async def test_a_task_that_keeps_no_results_gives_none_when_its_job_is_done(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_no_result(app, queue).enqueue(1)
        with pytest.raises(ResultTimeoutError):
            await handle.result(timeout=0.01)
        await asyncio.to_thread(run_ready_jobs, app, queue)
        results = await asyncio.gather(handle.result(timeout=30), asyncio.to_thread(handle.result_sync, 30))
        assert list(results) == [None, None]


def test_a_result_of_another_type_is_unfit(app: EchoMQ, queue: str) -> None:
    handle = define_double(app, queue).enqueue_sync(21)
    one = claim_one(app, queue)
    app.jobs_sync(queue).complete(one.job_id, one.token, result=b'"text"', result_ttl_ms=60_000)
    with pytest.raises(DecodeError, match="result"):
        handle.result_sync(timeout=30)


def test_a_handle_that_was_remade_gets_the_result(app: EchoMQ, queue: str) -> None:
    task = define_double(app, queue)
    job = str(task.enqueue_sync(4).job_id)
    run_ready_jobs(app, queue)
    assert task.handle(job).result_sync(timeout=30) == 8


# --- waits that end ---------------------------------------------------------------------------------------------------


async def reason_of(handle: JobHandle[Any]) -> str:
    with pytest.raises(TimeoutError) as late:
        await handle.result(timeout=0.02)
    assert isinstance(late.value, ResultTimeoutError)
    with pytest.raises(ResultTimeoutError) as blocking:
        await asyncio.to_thread(handle.result_sync, 0.02)
    assert blocking.value.reason == late.value.reason
    return late.value.reason


async def test_a_wait_that_ends_says_what_the_job_waits_for(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        first, second = await task.enqueue(1), await task.enqueue(2)
        nobody = (
            f", and no worker serves the queue {queue} now on {app.server}: start one,"
            f" as `echomq worker module:app --queues {queue}`"
        )
        assert await reason_of(first) == f"it waits in no lane, with no job ahead of it{nobody}"
        assert await reason_of(second) == f"it waits in no lane, with 1 job ahead of it{nobody}"
        async with await app.new_cancels([queue]):  # as a worker listens
            assert await reason_of(first) == "it waits in no lane, with no job ahead of it"
        await app.jobs(queue).pause()
        assert await reason_of(first) == (
            f"it waits in no lane, and the queue {queue} is paused, with no job ahead of it"
        )
        await app.jobs(queue).resume()

        in_lane = await task.options(lane="acme").enqueue(3)
        await app.lanes(queue).pause("acme")
        assert await reason_of(in_lane) == (
            "it waits in the lane acme, and the lane is paused, with no job ahead of it"
        )

        later = await task.options(delay=3_600).enqueue(4)
        assert (await reason_of(later)).startswith("it is scheduled for 20")

        running = await asyncio.to_thread(claim_one, app, queue)
        assert running.job_id == first.job_id
        assert await reason_of(first) == "attempt 1 of it runs"
        await app.jobs(queue).retry(running.job_id, running.token, delay_ms=3_600_000, max_attempts=3, error="no paper")
        assert (await reason_of(first)).endswith(", after attempt 1 failed (no paper)")


async def test_a_job_whose_task_no_worker_knows_says_so(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(1)
        jobs = app.jobs(queue)
        for times in (1, 2):
            taken = await asyncio.to_thread(claim_one, app, queue)
            await jobs.delay(taken.job_id, taken.token, delay_ms=3_600_000, uncounted=True, unknown_deferrals=times)
            if times == 1:
                await jobs.promote_now(taken.job_id)
        assert (await reason_of(handle)).endswith(", and workers that took it do not know its task (2 times)")


async def test_without_the_right_to_ask_for_workers_it_asks_whether_there_are_any(
    server: RealServer, queue: str
) -> None:
    server.execute("ACL", "SETUSER", "blind", "on", "nopass", "~*", "&*", "+@all", "-pubsub|numsub")
    url = server.url.replace("://", "://blind@")
    async with EchoMQ(url) as app:
        waiting = await define_double(app, queue).enqueue(1)
        assert await reason_of(waiting) == (
            "it waits in no lane, with no job ahead of it,"
            f" and no job of the queue {queue} runs now on {app.server}: does a worker serve it?"
        )


async def test_a_job_that_nobody_makes_ready_says_for_how_long_and_why(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        late = await define_double(app, queue).options(at=datetime.now(UTC) - timedelta(hours=1)).enqueue(1)
        reason = await reason_of(late)
        assert re.fullmatch(
            f"it was due at .* UTC, 36[0-9]{{2}} s ago, and no worker serves the queue {queue} .*", reason
        )


async def test_whoever_ends_its_wait_in_a_crowd_is_told_what_is_cheap_to_tell(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "_FEW", 0)
    nobody = f", and no worker serves the queue {queue} now: start one, as `echomq worker module:app --queues {queue}`"
    async with EchoMQ(server.url) as app:
        task = define_double(app, queue)
        first, second = await task.enqueue(1), await task.options(lane="acme").enqueue(2)
        assert await reason_of(first) == f"it waits in no lane{nobody}"
        assert await reason_of(second) == f"it waits in the lane acme{nobody}"
        async with await app.new_cancels([queue]):  # as a worker listens
            assert await reason_of(first) == "it waits in no lane"
        await app.jobs(queue).pause()
        assert await reason_of(first) == f"it waits in no lane, and the queue {queue} is paused"
        await app.jobs(queue).resume()

        running = await asyncio.to_thread(claim_one, app, queue)
        assert running.job_id == second.job_id  # lanes are served first
        assert await reason_of(second) == "attempt 1 of it runs"
        await app.jobs(queue).retry(running.job_id, running.token, delay_ms=3_600_000, max_attempts=3, error="no paper")
        assert await reason_of(second) == "it is scheduled for later, after attempt 1 failed (no paper)"

        await asyncio.to_thread(run_ready_jobs, app, queue)
        assert await first.result(timeout=0) == 2
        assert await asyncio.to_thread(first.result_sync, 0) == 2


class Held:
    """Looks at what waits in a queue, which are held until they may go on, and how many there were."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.looks = 0
        self._may_go_on = threading.Event()
        self._aio, self._blocking = AsyncJobs.browse, SyncJobs.browse
        held = self

        async def browse(jobs: AsyncJobs, *args: Any, **more: Any) -> Page:
            held.looks += 1
            await asyncio.to_thread(held._may_go_on.wait, 30)
            return await held._aio(jobs, *args, **more)

        def browse_sync(jobs: SyncJobs, *args: Any, **more: Any) -> Page:
            held.looks += 1
            held._may_go_on.wait(30)
            return held._blocking(jobs, *args, **more)

        monkeypatch.setattr(AsyncJobs, "browse", browse)
        monkeypatch.setattr(SyncJobs, "browse", browse_sync)
        monkeypatch.setattr(backend, "_REASON_S", 60.0)

    def go_on(self) -> None:
        self._may_go_on.set()


@pytest.mark.parametrize("is_plain", [False, True], ids=["asyncio", "threads"])
async def test_of_many_whose_time_is_up_together_a_few_have_the_server_count_what_is_ahead(
    server: RealServer, queue: str, monkeypatch: pytest.MonkeyPatch, is_plain: bool
) -> None:
    """That costs a look at up to a thousand jobs, which thousands at once would have the server do for seconds."""
    held = Held(monkeypatch)
    async with EchoMQ(server.url) as app:
        handles = await define_double(app, queue).enqueue_many([(number,) for number in range(40)])
        with ThreadPoolExecutor(len(handles)) as pool:
            loop = asyncio.get_running_loop()
            waiting = [
                loop.run_in_executor(pool, each.result_sync, 0.05)
                if is_plain
                else asyncio.ensure_future(each.result(0.05))
                for each in handles
            ]
            told = asyncio.as_completed(waiting)
            reasons = [await _reason(next(told)) for _ in range(36)]
            held.go_on()
            reasons += [await _reason(each) for each in told]
    assert held.looks == 4
    assert all(" ahead of it, and no worker serves the queue " in reason for reason in reasons[36:])
    nobody = f"and no worker serves the queue {queue} now: start one, as `echomq worker module:app --queues {queue}`"
    assert set(reasons[:36]) == {f"it waits in no lane, {nobody}"}


async def _reason(waiting: Awaitable[int]) -> str:
    with pytest.raises(ResultTimeoutError) as late:
        await waiting
    return late.value.reason


class Lines(logging.Handler):
    """The lines of a logger, to be waited for."""

    def __init__(self, logger: str, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self._come = threading.Semaphore(0)
        self.records: list[logging.LogRecord] = []
        monkeypatch.setattr(logging.getLogger(logger), "handlers", [self])
        monkeypatch.setattr(logging.getLogger(logger), "level", logging.INFO)

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)
        self._come.release()

    def wait(self) -> str:
        """Wait for one more line, and return it."""
        assert self._come.acquire(timeout=30)
        return self.records[-1].getMessage()


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch) -> Lines:
    monkeypatch.setattr(diagnostics, "FIRST_S", 0.05)
    return Lines("echomq.results", monkeypatch)


@pytest.mark.parametrize("timeout", [None, 60])
async def test_a_long_wait_says_in_the_log_why_it_lasts(
    server: RealServer,
    queue: str,
    timeout: float | None,  # noqa: ASYNC109 - it is handed on
    lines: Lines,
) -> None:
    async with EchoMQ(server.url) as app:
        handles = await define_double(app, queue).enqueue_many([(number,) for number in range(50)])
        waiting = asyncio.gather(*[handle.result(timeout) for handle in handles])
        text = await asyncio.to_thread(lines.wait)
        assert "of the task double has been awaited for 0 s: it waits in no lane" in text
        assert f"no worker serves the queue {queue} now" in text
        assert [record.levelname for record in lines.records] == ["WARNING"], "of all that wait, one speaks"
        await asyncio.to_thread(run_ready_jobs, app, queue)
        assert await waiting == [2 * number for number in range(50)]


def test_a_long_wait_in_plain_code_says_so_too(app: EchoMQ, queue: str, lines: Lines) -> None:
    handle = define_double(app, queue).enqueue_sync(21)
    said: list[str] = []

    def work_when_told() -> None:
        said.extend([lines.wait(), lines.wait()])  # the second after twice the pause
        run_ready_jobs(app, queue)

    worker = threading.Thread(target=work_when_told)
    worker.start()
    assert handle.result_sync() == 42
    worker.join()
    assert all(f"no worker serves the queue {queue} now" in text for text in said)


def test_a_wait_for_a_job_that_runs_is_no_warning(app: EchoMQ, queue: str, lines: Lines) -> None:
    handle = define_double(app, queue).enqueue_sync(21)
    claim_one(app, queue)
    with pytest.raises(ResultTimeoutError):
        handle.result_sync(timeout=0.2)
    assert {record.levelname for record in lines.records} == {"INFO"}
    assert "attempt 1 of it runs" in lines.wait()


async def test_a_time_of_nothing_looks_once(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        with pytest.raises(ResultTimeoutError):
            await handle.result(timeout=0)
        await asyncio.to_thread(run_ready_jobs, app, queue)
        assert await handle.result(timeout=0) == 42
        assert await asyncio.to_thread(handle.result_sync, 0) == 42


async def test_a_wait_is_over_in_time_though_the_server_is_silent(queue: str) -> None:
    with valkey_server() as server:
        async with EchoMQ(server.url) as app:
            handle = await define_double(app, queue).enqueue(21)
            server.freeze()
            begun = time.monotonic()
            with pytest.raises(ResultTimeoutError, match="did not answer when it was asked why"):
                await handle.result(timeout=0.1)
            assert time.monotonic() - begun < 4
            server.thaw()


@pytest.mark.parametrize("is_new", [True, False])
def test_plain_code_asks_a_silent_server_no_more_once_its_time_is_up(
    queue: str, monkeypatch: pytest.MonkeyPatch, *, is_new: bool
) -> None:
    """Each call that is not answered takes its whole time, and one connection: so they are counted, and not timed."""
    connections: list[object] = []
    connected = SyncConnector._open_connection

    def counted(*arguments: Any) -> object:
        connections.append(arguments)
        return connected(*arguments)

    hasty = ConnectionOptions(connect_timeout=0.1, reply_timeout=0.1)
    with valkey_server() as server, closing(EchoMQ(server.url, connection=hasty)) as app:
        handle = define_double(app, queue).handle("JOB0NgWefAEJfs")
        handle = JobHandle(handle.job_id, handle.definition, is_new, handle.backend)
        monkeypatch.setattr(SyncConnector, "_open_connection", counted)
        server.freeze()
        with pytest.raises(ResultTimeoutError, match=r"did not answer when it was asked why \(no connection"):
            handle.result_sync(timeout=0.01)
        server.thaw()
    assert len(connections) == 1


async def test_whoever_is_cancelled_leaves_the_others_waiting(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        one, other = (asyncio.ensure_future(handle.result()) for _ in range(2))
        await asyncio.sleep(0)
        one.cancel()
        await asyncio.wait([one])
        await asyncio.to_thread(run_ready_jobs, app, queue)
        assert await other == 42
        assert one.cancelled()


async def test_closing_the_application_ends_the_waits(server: RealServer, queue: str) -> None:
    async with EchoMQ(server.url) as app:
        handle = await define_double(app, queue).enqueue(21)
        waiting = asyncio.ensure_future(handle.result())
        await asyncio.sleep(0)
    with pytest.raises(ClosedError):
        await waiting


# --- links that are lost ----------------------------------------------------------------------------------------------


async def test_a_result_is_awaited_over_lost_links_and_a_restart(queue: str) -> None:
    with valkey_server(persistent=True) as server:
        async with EchoMQ(server.url) as app:
            handles = await define_double(app, queue).enqueue_many([(number,) for number in range(50)])
            waiting = [asyncio.ensure_future(handle.result(timeout=60)) for handle in handles]
            await asyncio.sleep(0)
            for _ in range(3):
                await asyncio.to_thread(server.execute, "CLIENT", "KILL", "TYPE", "normal")
                await asyncio.to_thread(server.execute, "CLIENT", "KILL", "TYPE", "pubsub")
            await asyncio.to_thread(server.restart)
            assert await asyncio.to_thread(run_ready_jobs, app, queue) == 50
            assert await asyncio.gather(*waiting) == [2 * number for number in range(50)]


def test_plain_code_waits_over_lost_links_and_a_restart(queue: str) -> None:
    with valkey_server(persistent=True) as server, EchoMQ(server.url) as app:
        handles = define_double(app, queue).enqueue_many_sync([(number,) for number in range(4)])
        results: list[int] = []
        threads = [threading.Thread(target=lambda one=each: results.append(one.result_sync(60))) for each in handles]
        for thread in threads:
            thread.start()
        server.execute("CLIENT", "KILL", "TYPE", "normal")
        server.execute("CLIENT", "KILL", "TYPE", "pubsub")
        server.restart()
        with EchoMQ(server.url) as other:
            define_double(other, queue)
            assert run_ready_jobs(other, queue) == 4
        for thread in threads:
            thread.join()
        assert sorted(results) == [0, 2, 4, 6]
