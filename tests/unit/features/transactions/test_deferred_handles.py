"""Job and workflow handles before the commit and after a rollback."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from echomq import DiscardedJob, EchoMQ, EnqueueRequest, JobState, Middleware
from echomq.errors import (
    ResultNotFoundError,
    ResultTimeoutError,
    UsageError,
    ValidationError,
    WorkflowFailedError,
    WorkflowNotFoundError,
)
from echomq.protocol import Cancelled, Gone
from echomq.tasks import JobChanged
from echomq.testing import MemoryApp, memory_app
from echomq.workflows import NodeState, WorkflowState, chain

Invoke = Callable[..., Any]


class Transaction(Middleware):
    def __init__(self) -> None:
        self.sends: list[Callable[[], None]] = []
        self.discarded: list[DiscardedJob] = []
        self.before_send: Callable[[], object] = lambda: None

    def on_enqueue(self, request: EnqueueRequest) -> None:
        request.defer(self.sends.append)

    @contextmanager
    def around_send(self, requests: Sequence[EnqueueRequest]) -> Iterator[None]:
        self.before_send()
        yield

    def on_discard(self, job: DiscardedJob) -> None:
        self.discarded.append(job)

    def commit(self) -> None:
        while self.sends:
            self.sends.pop(0)()


app = EchoMQ()
app.add_middleware(transaction := Transaction())


@app.task
def double(number: int) -> int:
    return 2 * number


@app.task
def clean_up() -> None: ...


@pytest.fixture(autouse=True)
def test() -> Iterator[MemoryApp]:
    vars(transaction).update(vars(Transaction()))
    with memory_app(app) as started:
        yield started


@pytest.fixture(params=["sync", "async"])
def call(request: pytest.FixtureRequest) -> Invoke:
    """Calls a method of a handle, or its async version."""
    if request.param == "sync":
        return lambda handle, name, *args: getattr(handle, name)(*args)
    return lambda handle, name, *args: asyncio.run(getattr(handle, f"a{name}")(*args))


@pytest.mark.parametrize("by_id", [False, True])
def test_cancelled_job_is_left_out_of_the_send(test: MemoryApp, call: Invoke, by_id: bool) -> None:
    first, job, last = double.enqueue_many([(1,), (2,), (3,)])
    alone = double.enqueue(4)
    for handle in (job, alone):
        target = double.handle(handle.job_id) if by_id else handle
        assert [call(target, "cancel", "typo") for _ in range(2)] == [Cancelled(handle.job_id), Gone(handle.job_id)]
        assert call(target, "status").state is JobState.ABSENT
        with pytest.raises(ResultNotFoundError):
            call(target, "result")
    transaction.commit()
    assert len(test.drain()) == 2
    assert (first.result(0), last.result(0)) == (2, 6)
    assert [(seen.job_id, seen.reason, seen.detail) for seen in transaction.discarded] == [
        (handle.job_id, "cancelled", "typo") for handle in (job, alone)
    ]


def test_id_alone_finds_work_that_awaits_the_commit(test: MemoryApp, call: Invoke) -> None:
    job, workflow = app.handle(double.enqueue(1).job_id), app.handle(chain(double.node(2)).enqueue().workflow_id)
    assert [call(handle, "status").awaits_commit for handle in (job, workflow)] == [True, True]
    transaction.commit()
    test.drain()
    assert [call(handle, "result") for handle in (job, workflow)] == [2, 4]


def test_stream_keeps_alive_until_another_thread_commits(test: MemoryApp) -> None:
    with ThreadPoolExecutor(1) as other:
        events = other.submit(double.enqueue, 1).result().events(keepalive=0.001)
    assert ['"state": "pending"' in next(events).to_sse() for _ in range(3)] == [True] * 3
    transaction.commit()
    test.drain()
    assert ['"state": "completed"' in event.to_sse() for event in events] == [True]


def test_job_awaits_the_commit_until_it_is_rolled_back(call: Invoke) -> None:
    job = double.options(lane="acme").enqueue(1)
    status = call(job, "status")
    assert (status.state, status.lane, status.reasons[0].code) == (JobState.PENDING, "acme", "awaiting_commit")
    with pytest.raises(UsageError, match="transaction commits"):
        call(job, "result")
    with pytest.raises(ValidationError, match="belongs to task"):
        call(clean_up.handle(job.job_id), "cancel")
    transaction.sends.clear()
    assert (call(job, "status").state, call(job, "cancel")) == (JobState.ABSENT, Gone(job.job_id))
    with pytest.raises(ResultNotFoundError):
        call(job, "result")


def test_events_start_before_the_commit(test: MemoryApp) -> None:
    job = double.enqueue(1)
    early, late = job.events(), job.events()
    assert next(early) == next(late) == JobChanged(job.status())
    with pytest.raises(UsageError, match="transaction commits"):
        next(early)
    transaction.commit()
    test.drain()
    assert list(late) == [JobChanged(job.status())]


async def test_async_events_end_after_a_rollback() -> None:
    job = await double.aenqueue(1)
    events = job.aevents()
    assert await anext(events) == JobChanged(await job.astatus())
    transaction.sends.clear()
    assert [event.status.state async for event in events if isinstance(event, JobChanged)] == [JobState.ABSENT]


def test_another_thread_waits_for_the_commit(call: Invoke) -> None:
    job = double.enqueue(1)
    with ThreadPoolExecutor() as pool:
        with pytest.raises(ResultTimeoutError):
            pool.submit(call, job, "result", 0.001).result()
        waiting = pool.submit(call, job, "result")
        transaction.sends.clear()
        with pytest.raises(ResultNotFoundError):
            waiting.result()


def test_cancellation_during_the_send_reaches_the_server(test: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    job, is_waiting, verdicts = double.enqueue(1), threading.Event(), []
    monkeypatch.setattr("time.sleep", lambda _: is_waiting.set())
    with ThreadPoolExecutor() as pool:

        def cancel_elsewhere() -> None:
            verdicts.append(pool.submit(job.cancel))
            verdicts[0].add_done_callback(lambda _: is_waiting.set())
            is_waiting.wait()

        transaction.before_send = cancel_elsewhere
        transaction.commit()
    assert verdicts[0].result() == Cancelled(job.job_id)
    assert not test.drain()


def test_workflow_awaits_the_commit_until_it_is_rolled_back(call: Invoke) -> None:
    handle = chain(double.node(1), double.node()).enqueue()
    status = call(handle, "status")
    assert (status.state, status.counts[NodeState.WAITING], status.awaits_commit) == (WorkflowState.RUNNING, 2, True)
    assert not call(handle, "retry")
    with pytest.raises(UsageError, match="transaction commits"):
        call(handle, "result")
    transaction.sends.clear()
    assert not call(handle, "cancel")
    with pytest.raises(WorkflowNotFoundError):
        call(handle, "status")


@pytest.mark.parametrize("has_cleanup", [False, True])
def test_cancelled_workflow_runs_only_its_cleanup(test: MemoryApp, call: Invoke, has_cleanup: bool) -> None:
    work = chain(double.node(1), double.node())
    handle = (work.always(clean_up.node()) if has_cleanup else work).enqueue()
    assert call(handle, "cancel", "typo")
    assert call(handle, "status").state is WorkflowState.CANCELLED
    with pytest.raises(WorkflowFailedError):
        call(handle, "result")
    transaction.commit()
    assert [attempt.task for attempt in test.drain()] == [clean_up.name] * has_cleanup
    assert call(handle, "status").state is WorkflowState.CANCELLED
    assert [(seen.reason, seen.detail) for seen in transaction.discarded] == [("cancelled", "typo")] * 2
    assert call(handle, "retry")
    test.drain()
    assert call(handle, "result") == 4


def test_retry_before_the_commit_undoes_the_cancellation(test: MemoryApp, call: Invoke) -> None:
    handle = double.node(1).enqueue()
    assert [call(handle, name) for name in ("cancel", "cancel", "retry")] == [True, False, True]
    transaction.commit()
    test.drain()
    assert handle.result(0) == 2
