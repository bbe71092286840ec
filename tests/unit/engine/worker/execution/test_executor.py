"""Tests for turning a task's result or exception into an acknowledgement."""

import threading
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from echomq import Context, Fail, Retry, Snooze
from echomq.engine.session.runner_aio import AsyncSessionRunner
from echomq.engine.worker.attempt import outcome
from echomq.engine.worker.attempt.outcome import BuryAction, DeferAction, ReleaseAction, RetryAction
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.progress import ProgressSender
from echomq.errors import DisconnectedError
from echomq.protocol import Completion
from echomq.protocol.call import Call
from tests.unit.engine.worker.execution import cpu_tasks
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
    NoopMiddleware,
    completion,
    logged_events,
    payload_for,
)

async_and_sync = pytest.mark.parametrize("kind", ["coroutine", "thread"])


def raise_boom(_ctx: Context) -> None:
    raise ValueError("boom")


def raise_system_exit(*_args: object) -> None:
    raise SystemExit(3)


def frame_names(error: str) -> list[str]:
    return [line.rpartition(" ")[2] for line in error.splitlines() if line.startswith("  File ")]


async def test_large_fetch_starts_in_order_and_skips_cancelled_job(harness: ExecutorHarness) -> None:
    started: list[int] = []

    @harness.app.task()
    async def record(number: int) -> None:
        started.append(number)

    jobs = [harness.start(payload_for(record, number)) for number in range(100)]
    harness.executor.stop(jobs[70], Event.RELEASE, "the worker is stopping")
    await harness.executor.wait_idle()

    assert started == [*range(70), *range(71, 100)]
    assert await harness.action_for(jobs[70]) == ReleaseAction()


async def test_result_is_stored_with_task_ttl(harness: ExecutorHarness) -> None:
    @harness.app.task(result_ttl=3)
    async def add(a: int, b: int) -> int:
        return a + b

    assert await harness.run(add, 1, 2) == completion(b"3", 3_000)


async def test_sync_task_runs_in_thread(harness: ExecutorHarness) -> None:
    @harness.app.task(result_ttl=3)
    def add(a: int, b: int) -> int:
        assert threading.current_thread() is not threading.main_thread()
        return a + b

    assert await harness.run(add, 1, 2) == completion(b"3", 3_000)


async def test_task_returning_none_stores_no_result(harness: ExecutorHarness) -> None:
    @harness.app.task
    async def send() -> None: ...

    assert await harness.run(send) == completion(ttl_ms=None)


async def test_exception_retries_with_task_backoff_and_max_attempts(harness: ExecutorHarness) -> None:
    action = await harness.run(harness.task("coroutine", raise_boom, max_attempts=5, backoff=2))
    assert isinstance(action, RetryAction)
    assert action.error.startswith("ValueError: boom")
    assert (action.delay_ms, action.max_attempts) == (2_000, 5)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"never_retry": ValueError}, "not retried: ValueError is in never_retry"),
        ({"retry_strategy": lambda *_: Fail("card expired")}, "card expired"),
    ],
)
async def test_permanent_failure_stores_error_and_reason(
    harness: ExecutorHarness, options: dict[str, Any], reason: str
) -> None:
    action = await harness.run(harness.task("coroutine", raise_boom, **options))
    assert isinstance(action, BuryAction)
    assert action.error.splitlines()[0] == f"ValueError: boom ({reason})"


@pytest.mark.parametrize("with_middleware", [False, True])
@pytest.mark.parametrize("kind", ["coroutine", "generator", "thread"])
async def test_traceback_starts_at_task_and_keeps_deeper_frames(
    harness: ExecutorHarness, kind: str, with_middleware: bool
) -> None:
    def body(ctx: Context) -> None:
        ctx.emit(7, type="")  # Raises inside echomq.

    if with_middleware:
        harness.app.add_middleware(NoopMiddleware())
    action = await harness.run(harness.task(kind, body))
    assert isinstance(action, RetryAction)
    assert frame_names(action.error) == [kind, "body", "wrapper", "emit", "check_chunk_type"]


@pytest.mark.slow
async def test_subprocess_traceback_starts_at_task(harness: ExecutorHarness) -> None:
    action = await harness.run(harness.register(cpu_tasks.misbehave), "raise")
    assert isinstance(action, RetryAction)
    assert frame_names(action.error) == ["misbehave"]


@async_and_sync
async def test_snooze_defers_job(harness: ExecutorHarness, kind: str) -> None:
    def snooze(_ctx: Context) -> None:
        raise Snooze(3)

    assert await harness.run(harness.task(kind, snooze)) == DeferAction(3_000)


@async_and_sync
async def test_fail_buries_job(harness: ExecutorHarness, kind: str) -> None:
    def fail(_ctx: Context) -> None:
        raise Fail("no such account")

    action = await harness.run(harness.task(kind, fail))
    assert isinstance(action, BuryAction)
    assert action.error.splitlines()[0] == "no such account"


async def test_unserializable_value_buries_job(harness: ExecutorHarness) -> None:
    action = await harness.run(harness.task("coroutine", lambda _: object(), returns=object))
    assert isinstance(action, BuryAction)
    assert action.error.startswith("Task sample returned object, which cannot be encoded")
    assert "\n" not in action.error, "a traceback would only show echomq's frames"


@async_and_sync
@pytest.mark.parametrize("with_middleware", [False, True])
async def test_wrong_result_type_buries_job_without_consulting_strategy(
    harness: ExecutorHarness, kind: str, with_middleware: bool
) -> None:
    errors: list[BaseException] = []

    def always_retry(error: BaseException, _attempt: int) -> Retry:
        errors.append(error)
        return Retry()

    if with_middleware:
        harness.app.add_middleware(NoopMiddleware())
    action = await harness.run(harness.task(kind, lambda _: "three", returns=int, retry_strategy=always_retry))
    assert isinstance(action, BuryAction)
    assert action.error.startswith("Task sample returned str, but its return type is int")
    assert errors == []


@async_and_sync
async def test_value_from_none_task_is_discarded_with_one_warning(
    harness: ExecutorHarness, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    task = harness.task(kind, lambda _: 5, returns=None)
    for _ in range(3):
        assert await harness.run(task) == completion(ttl_ms=None)
    (record,) = caplog.records
    assert record.getMessage().startswith("Task sample is annotated `-> None` but returned int")


@async_and_sync
@pytest.mark.parametrize("options", [{}, {"result_ttl": None}])
async def test_unserializable_result_of_untyped_task_completes_job(
    harness: ExecutorHarness, kind: str, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    task = harness.task(kind, lambda _: {"response": object()}, returns=Any, **options)
    for _ in range(2):
        assert isinstance(await harness.run(task), Completion)
    assert len(caplog.records) == (0 if options else 1)


async def test_result_is_discarded_silently_when_storage_is_disabled(
    harness: ExecutorHarness, caplog: pytest.LogCaptureFixture
) -> None:
    task = harness.task("coroutine", lambda _: "five", returns=int, result_ttl=None)
    assert await harness.run(task) == completion(ttl_ms=None)
    assert not caplog.records


async def test_connection_error_while_publishing_yielded_progress_does_not_fail_job(
    harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    sent: list[object] = []

    async def run_all(_runner: object, calls: Sequence[Call[object]]) -> None:
        sent.extend(call.args[0] for call in calls)
        raise DisconnectedError("connection lost")

    monkeypatch.setattr(AsyncSessionRunner, "run_all", run_all)
    monkeypatch.setattr(ProgressSender, "_defer", lambda *_: False)

    @harness.app.task
    async def stream() -> AsyncIterator[object]:
        for value in (0.5, "half", 2):
            yield value

    assert isinstance(await harness.run(stream), Completion)
    assert sent == [b'{"fraction":0.5}', b'{"message":"half"}', b'{"value":2}']
    assert harness.stats.errors == 3
    assert harness.stats.dropped_updates == 3
    assert logged_events(caplog) == ["update_dropped"]


@async_and_sync
async def test_system_exit_in_retry_strategy_does_not_stop_executor(harness: ExecutorHarness, kind: str) -> None:
    task = harness.task(kind, raise_boom, retry_strategy=raise_system_exit)
    action = await harness.run(task)
    assert isinstance(action, RetryAction)
    assert "`retry_strategy` raised SystemExit" in action.error
    assert isinstance(await harness.run(task), RetryAction)


@async_and_sync
async def test_bug_in_retry_logic_falls_back_to_retry(
    harness: ExecutorHarness, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outcome, "decide_retry", raise_system_exit)
    action = await harness.run(harness.task(kind, raise_boom, max_attempts=4))
    assert action == RetryAction(7_000, 4, "ValueError: (applying the retry policy raised SystemExit)")


@pytest.mark.parametrize("source", ["task", "strategy fail", "strategy retry"])
async def test_long_reason_is_truncated(harness: ExecutorHarness, source: str) -> None:
    reason = "y" * 1_000_000
    decisions: dict[str, Retry | Fail] = {"strategy fail": Fail(reason), "strategy retry": Retry(reason=reason)}

    @harness.app.task(retry_strategy=lambda *_: decisions.get(source))
    async def fail(ctx: Context) -> None:
        if source == "task":
            raise Fail(reason)
        raise ValueError("boom")

    action = await harness.run(fail)
    assert isinstance(action, BuryAction | RetryAction)
    assert len(action.error) < 20_000
    assert "y" * 2_000 in action.error
    assert "(1000000 characters)" in action.error


async def test_failure_to_submit_to_thread_pool_fails_job_and_frees_slot(
    harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(*_args: object) -> None:
        raise MemoryError

    monkeypatch.setattr(harness.threads, "submit", submit)
    action = await harness.run(harness.task("thread", lambda _: None))
    assert isinstance(action, RetryAction)
    assert "MemoryError" in action.error
    assert not harness.executor.running
