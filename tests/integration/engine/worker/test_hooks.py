"""Tests for the execution, failure and process hooks, with a real worker."""

import asyncio
import contextlib
import json
import os
import threading
import traceback
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from echomq import (
    Backoff,
    Context,
    DiscardedJob,
    DiscardReason,
    EchoMQ,
    Fail,
    JobFailedError,
    JobId,
    JobTimeoutError,
    Middleware,
    Worker,
    current_job,
)
from echomq._utils.declaration import Declaration
from echomq.errors import DecodeError, InvalidTaskError, TaskProcessExitedError
from echomq.features.task_processes import task_process
from echomq.protocol import Failed, Finished
from echomq.protocol.schedules.records import StoredSchedule
from tests.integration.engine.worker import hook_setup, hook_tasks
from tests.integration.engine.worker.helpers import enqueue, poll_until, wait_for_result
from tests.integration.engine.worker.hook_tasks import FileRecorder, PaymentError
from tests.support.tracking import Tracking
from tests.support.workers import fast_options, running_worker

every_executor = pytest.mark.parametrize("kind", ["coroutine", "thread", "process"])
Run = Callable[..., Awaitable[object]]


class Failures(Middleware):
    def __init__(self) -> None:
        self.calls: list[tuple[str, int, type[BaseException]]] = []
        self.errors: list[BaseException] = []
        self.discards: list[DiscardReason] = []

    def on_discard(self, job: DiscardedJob) -> None:
        self.discards.append(job.reason)

    def on_retry(self, ctx: Context, error: BaseException) -> None:
        self._record("retry", ctx, error)

    def on_failure(self, ctx: Context, error: BaseException) -> None:
        self._record("failure", ctx, error)

    def _record(self, event: str, ctx: Context, error: BaseException) -> None:
        assert threading.current_thread() is not threading.main_thread()
        assert current_job() == ctx.job_id
        self.calls.append((event, ctx.attempt, type(error)))
        self.calls.sort(key=lambda call: call[1])
        self.errors.append(error)


@pytest.fixture(autouse=True)
def events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[list[Any]]]:
    path = tmp_path / "events"
    path.touch()
    monkeypatch.setenv(hook_tasks.EVENTS_VARIABLE, str(path))
    return lambda: [json.loads(line) for line in path.read_text().splitlines()]


@pytest.fixture
def failures(app: EchoMQ) -> Failures:
    app.add_middleware(middleware := Failures())
    return middleware


def pretend_to_import(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Attribute the middleware that the test adds to the import of `module`."""
    monkeypatch.setattr(Declaration, "of", lambda subject: Declaration(repr(subject), module, None))


@pytest.fixture
def add_recorder(app: EchoMQ, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Give the test's app the middleware that `hook_setup` adds to the app of the tasks."""
    pretend_to_import(hook_setup.__name__, monkeypatch)
    return lambda: app.add_middleware(FileRecorder())


@pytest.fixture
def worker(app: EchoMQ, queue: str) -> Worker:
    for task in hook_tasks.app.registry:
        app._registry.add(task)
    return Worker(app, queue, options=fast_options(max_attempts=2, backoff=Backoff.fixed(0)))


@pytest.fixture
def run(app: EchoMQ, queue: str, worker: Worker) -> Run:
    async def run_job(kind: str, behavior: str, **options: Any) -> object:
        payload = app.registry.get(kind).options(**options).message(behavior).payload()
        job = await app.ajobs(queue).enqueue(payload, max_attempts=options.get("max_attempts"))
        async with running_worker(worker):
            return await wait_for_result(app, queue, job.job_id)

    return run_job


@pytest.mark.parametrize("kind", ["thread", pytest.param("process", marks=pytest.mark.slow)])
async def test_recorded_retry_is_a_failed_attempt_that_ends_the_job(
    app: EchoMQ, queue: str, failures: Failures, worker: Worker, kind: str
) -> None:
    job = await app.ajobs(queue).enqueue(app.registry.get(kind).message("record retry").payload())
    async with running_worker(worker):
        await poll_until(lambda: bool(failures.calls))
    assert failures.calls == [("retry", 1, PaymentError)]
    assert (worker.stats.completed, worker.stats.retried) == (0, 1)
    assert [(task.completed, task.failed, task.dead) for task in worker.metrics] == [(0, 1, 0)]
    assert (await app.ainspector().queue_info(queue)).completed == 0
    assert await app.ahistory().get(job.job_id, queues=[queue]) is None


@pytest.mark.slow
@every_executor
async def test_around_runs_where_the_task_runs(add_recorder: Any, run: Run, events: Any, kind: str) -> None:
    add_recorder()
    before = datetime.now(UTC).replace(microsecond=0)
    result = await run(kind, "return")
    assert isinstance(result, Finished)
    assert before <= datetime.fromisoformat(json.loads(result.result)) <= datetime.now(UTC)
    attempt = [event for event in events() if event[0] not in ("start", "stop")]
    assert [name for name, _, _ in attempt] == ["enter", "run last=False", "exit"]
    assert len({(pid, thread) for _, pid, thread in attempt}) == 1
    assert (attempt[0][1] != os.getpid()) == (kind == "process")


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_process_hooks_run_once_per_process(
    add_recorder: Any, run: Run, events: Any, hangs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(task_process, "GRACEFUL_EXIT_TIMEOUT_S", 0.2 if hangs else 60)
    if hangs:
        monkeypatch.setenv("HOOK_TASKS_HANG", "1")
    add_recorder()
    await run("process", "raise")
    in_worker = [name for name, pid, _ in events() if pid == os.getpid()]
    in_child = [name for name, pid, _ in events() if pid != os.getpid() and name in ("start", "enter", "stop")]
    assert in_worker == ["start", "stop"]
    assert in_child[:3] == ["start", "enter", "enter"]
    assert hangs or in_child[3:] == ["stop"]
    with pytest.raises(ProcessLookupError):
        os.kill(next(pid for _, pid, _ in events() if pid != os.getpid()), 0)


@pytest.mark.slow
async def test_process_task_does_not_run_without_the_workers_middleware(
    app: EchoMQ, run: Run, failures: Failures, events: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    class AddedLate(Middleware):
        def around(self, ctx: Context) -> Any:
            return contextlib.nullcontext()

    pretend_to_import("json", monkeypatch)
    app.add_middleware(AddedLate())
    await run("process", "return", max_attempts=1)
    assert failures.calls == [("failure", 1, InvalidTaskError)]
    assert "AddedLate" in str(failures.errors[0])
    assert events() == []


@pytest.mark.slow
@every_executor
async def test_failure_hooks_receive_the_exception(run: Run, failures: Failures, kind: str) -> None:
    assert isinstance(await run(kind, "raise"), Failed)
    assert failures.calls == [("retry", 1, PaymentError), ("failure", 2, PaymentError)]
    error = failures.errors[0]
    assert isinstance(error, PaymentError)
    assert (error.code, str(error)) == (51, "declined with code 51")
    assert traceback.extract_tb(error.__traceback__)[-1].line == "raise PaymentError(code=51)"


@pytest.mark.slow
@every_executor
async def test_failure_hooks_receive_timeouts(run: Run, failures: Failures, kind: str) -> None:
    await run(kind, "hang", timeout=0.05)
    assert failures.calls == [("retry", 1, JobTimeoutError), ("failure", 2, JobTimeoutError)]


@pytest.mark.slow
@every_executor
async def test_fail_skips_on_retry(run: Run, failures: Failures, kind: str) -> None:
    await run(kind, "fail")
    assert failures.calls == [("failure", 1, Fail)]
    assert vars(failures.errors[0])["reason"] == "no such account"


@pytest.mark.slow
async def test_failure_hooks_receive_task_process_crash(run: Run, failures: Failures) -> None:
    await run("process", "crash")
    assert failures.calls == [("retry", 1, TaskProcessExitedError), ("failure", 2, TaskProcessExitedError)]


@pytest.mark.parametrize(
    ("payload", "calls", "reasons"),
    [
        (b"{not json", [("failure", 1, DecodeError)], []),
        (b'{"task":"thread","args":{"behavior":""},"expires_at":1}', [], [DiscardReason.EXPIRED]),
    ],
)
async def test_one_hook_runs_for_a_job_that_never_starts(
    app: EchoMQ, queue: str, worker: Worker, failures: Failures, payload: bytes, calls: object, reasons: object
) -> None:
    job = await app.ajobs(queue).enqueue(payload)
    async with running_worker(worker):
        await wait_for_result(app, queue, job.job_id)
    assert failures.calls == calls
    assert failures.discards == reasons


def noop() -> None: ...


class Results(Middleware):
    def __init__(self) -> None:
        self.values: list[object] = []

    async def on_success(self, ctx: Context, result: object) -> None:
        self.values.append(result)


@pytest.mark.slow
@every_executor
async def test_on_success_receives_the_return_value(app: EchoMQ, run: Run, kind: str) -> None:
    app.add_middleware(results := Results())
    finished = await run(kind, "return")
    assert isinstance(finished, Finished)
    assert results.values == [json.loads(finished.result)]


@pytest.mark.slow
async def test_on_success_receives_what_a_process_task_does_not_store(app: EchoMQ, queue: str, worker: Worker) -> None:
    app.add_middleware(results := Results())
    job_id = await enqueue(app, queue, hook_tasks.process_unstored, 7)
    async with running_worker(worker):
        await poll_until(lambda: bool(results.values))
    assert results.values == [[7]]
    stored = await app.ajobs(queue).get_result(job_id)
    assert not (isinstance(stored, Finished) and stored.result)


@pytest.mark.slow
async def test_competing_workers_run_the_enqueue_hooks_once_per_tick(app: EchoMQ, queue: str) -> None:
    app.add_middleware(rows := Tracking())
    app.every(0.02, name="beat")(app.task(name="beat", queue=queue)(noop))
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(running_worker(Worker(app, queue, options=fast_options())))
        await poll_until(lambda: len(rows.events) >= 10)
        await app.aschedules(queue).pause("beat")
        schedule = await app.aschedules(queue).get("beat")
        assert isinstance(schedule, StoredSchedule)
        await poll_until(lambda: sum(map(len, list(rows.events.values()))) >= 2 * schedule.fires)
    assert rows.outcomes == ["returned None"] * schedule.fires


@pytest.mark.slow
async def test_idle_worker_reports_what_a_client_without_middleware_does(app: EchoMQ, queue: str) -> None:
    app.add_middleware(rows := Tracking())
    task = app.task(name="noop", queue=queue)(noop)
    await app.aschedule("beat", task.message(), every=86_400)
    async with EchoMQ(app.server) as operator, running_worker(Worker(app, queue, options=fast_options())):
        await task.aenqueue()
        handle = await task.options(delay=3600).aenqueue()
        await operator.ajobs(queue).cancel(handle.job_id)
        await poll_until(lambda: bool(rows.discarded))
        await operator.aschedules(queue).run_now("beat")
        await poll_until(lambda: sum(map(len, list(rows.events.values()))) >= 6)
    assert rows.outcomes == ["returned None", "cancelled", "returned None"]


async def test_new_worker_is_not_idle_before_it_has_taken_the_waiting_notices(app: EchoMQ, queue: str) -> None:
    app.add_middleware(rows := Tracking())
    task = app.task(name="noop", queue=queue)(noop)
    await (await task.aenqueue()).acancel()
    await app.aschedule("beat", task.message(), every=86_400)
    await app.aschedules(queue).run_now("beat")
    worker = Worker(app, queue, options=fast_options())
    async with running_worker(worker):
        await poll_until(lambda: any(health.is_idle for health in worker.health()))
        assert (len(rows.discarded), len(rows.events)) == (1, 2)


async def test_reaping_worker_reports_a_job_that_died_with_its_worker(
    app: EchoMQ, queue: str, worker: Worker, failures: Failures, caplog: pytest.LogCaptureFixture
) -> None:
    jobs = app.ajobs(queue)
    job = await jobs.enqueue(hook_tasks.thread.message("return").payload(), max_attempts=1)
    await jobs.consumer.take(lease_ms=1, size=1)
    async with running_worker(worker):
        await poll_until(lambda: bool(failures.calls))
    assert failures.calls == [("failure", 1, JobFailedError)]
    (record,) = [vars(record) for record in caplog.records if record.levelname == "ERROR"]
    assert (record["event"], record["task"], record["job_id"]) == ("dead", "thread", str(job.job_id))


async def test_is_last_attempt_follows_the_limit_that_the_job_was_enqueued_with(
    app: EchoMQ, queue: str, worker: Worker, events: Any
) -> None:
    job = await app.ajobs(queue).enqueue(hook_tasks.thread.message("raise").payload(), max_attempts=3)
    async with running_worker(worker):
        await wait_for_result(app, queue, job.job_id)
    assert [name for name, _, _ in events()] == ["run last=False", "run last=False", "run last=True"]


async def test_cancellation_is_not_a_failure(
    app: EchoMQ, queue: str, worker: Worker, failures: Failures, events: Any
) -> None:
    job_id = await enqueue(app, queue, hook_tasks.thread, "hang")
    async with running_worker(worker):
        await poll_until(lambda: bool(events()))
        await app.ajobs(queue).cancel(job_id)
        assert isinstance(await wait_for_result(app, queue, job_id), Failed)
    assert failures.calls == []
    assert failures.discards == [DiscardReason.CANCELLED]


@pytest.mark.parametrize("kind", ["thread", pytest.param("process", marks=pytest.mark.extended)])
@pytest.mark.parametrize(
    ("behavior", "options", "expected"),
    [
        ("raise", {"max_attempts": 1}, [True]),
        ("raise", {"max_attempts": 3}, [False, False, True]),
        ("snooze twice", {}, [False, False, False, True]),
    ],
)
async def test_is_last_attempt(
    run: Run, failures: Failures, events: Any, kind: str, behavior: str, options: dict[str, int], expected: list[bool]
) -> None:
    await run(kind, behavior, **options)
    assert [name for name, _, _ in events()] == [f"run last={is_last}" for is_last in expected]
    assert failures.calls[-1] == ("failure", len(expected), PaymentError)


async def test_broken_hooks_are_logged_and_change_nothing(
    app: EchoMQ, run: Run, failures: Failures, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(Middleware):
        async def on_retry(self, ctx: Context, error: BaseException) -> None:
            raise Fail("from the hook")

        def on_failure(self, ctx: Context, error: BaseException) -> None:
            raise SystemExit

        def on_process_start(self) -> None:
            raise LookupError

    app.add_middleware(Broken())
    result = await run("thread", "raise")
    assert isinstance(result, Failed)
    assert "PaymentError" in result.error
    assert [event for event, _, _ in failures.calls] == ["retry", "failure"]
    logged = {record.exc_info[0] for record in caplog.records if record.exc_info and "Broken" in record.getMessage()}
    assert logged == {Fail, SystemExit, LookupError}


async def test_slow_process_hook_leaves_the_event_loop_free(app: EchoMQ, queue: str) -> None:
    loop, answers = asyncio.get_running_loop(), list[str]()

    class Slow(Middleware):
        def on_process_start(self) -> None:
            answers.append(asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "free"), loop).result(60))

        on_process_stop = on_process_start

    app.add_middleware(Slow())
    async with Worker(app, queue, options=fast_options()):
        pass
    assert answers == ["free", "free"]


async def test_slow_hook_delays_shutdown_but_not_other_jobs(app: EchoMQ, queue: str, worker: Worker) -> None:
    proceed = threading.Event()
    finished: list[JobId] = []

    class Slow(Middleware):
        def on_failure(self, ctx: Context, error: BaseException) -> None:
            proceed.wait(60)
            finished.append(ctx.job_id)

    app.add_middleware(Slow())
    worker = Worker(app, queue, options=fast_options(concurrency=1))
    failing = await enqueue(app, queue, hook_tasks.thread, "fail")
    healthy = await enqueue(app, queue, hook_tasks.thread, "return")
    async with running_worker(worker):
        assert isinstance(await wait_for_result(app, queue, healthy), Finished)
        assert finished == []
        asyncio.get_running_loop().call_later(0.2, proceed.set)
    assert finished == [failing]
