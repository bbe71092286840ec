"""Which jobs need a thread for the application's code, and what a stop does meanwhile."""

import asyncio
import contextlib
import enum
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic
import pytest

from echomq import Context
from echomq.engine.worker.attempt.outcome import RetryAction, is_cancellation
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.callbacks import TaskCallbacks
from echomq.engine.worker.job import CURRENT_JOB
from echomq.protocol import Completion
from echomq.tasks import Middleware, Retry
from tests.unit.engine.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.engine.worker.helpers import wait_until


class Color(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int


@dataclass(frozen=True)
class Order:
    color: Color
    points: list[Point] = field(default_factory=list)

    @property
    def size(self) -> int:
        return len(self.points)


async def test_job_without_callbacks_needs_no_thread(harness: ExecutorHarness) -> None:
    harness.app.register_type(Fraction, encode=str, decode=Fraction)

    @harness.app.task(retry_strategy=lambda _error, _attempt: None)
    async def echo(order: Order, path: Path, untyped: Any) -> Order:
        return order

    @harness.app.task
    async def fail() -> None:
        raise Retry from KeyError("missing", 1)

    with harness.busy_threads():
        assert isinstance(await harness.run(echo, Order(Color.RED, [Point(1)]), Path(), [UUID(int=1)]), Completion)
        assert isinstance(await harness.run(fail), RetryAction)


class Address(pydantic.BaseModel):
    color: Color
    number: pydantic.PositiveInt
    lines: list[str] = pydantic.Field(default_factory=list)


class Validated(pydantic.BaseModel):
    type: str
    metadata: Annotated[str, pydantic.AfterValidator(lambda text: text)]


class Initialized(pydantic.BaseModel):
    def model_post_init(self, _context: object) -> None: ...


@pytest.mark.parametrize("nested", [Address, Validated, Initialized])
async def test_pydantic_model_needs_a_thread_only_for_its_own_code(harness: ExecutorHarness, nested: Any) -> None:
    def receive(value: Any) -> None: ...

    receive.__annotations__["value"] = pydantic.create_model("Outer", items=(list[nested], ...))
    assert TaskCallbacks(harness.app.task(receive).definition).in_arguments(1, b"{}") is (nested is not Address)


@pytest.mark.parametrize("payload", [b'{"task":"sample"}', b'{"task":"sample","v":2}'], ids=["upgrade", "strategy"])
async def test_job_can_be_cancelled_during_a_callback(harness: ExecutorHarness, payload: bytes) -> None:
    entered, release = threading.Event(), threading.Event()

    def block(*_arguments: object) -> Any:
        entered.set()
        release.wait(60)
        return {}

    harness.task("coroutine", lambda _: 1 / 0, version=2, retry_strategy=block).upgrade(from_version=1)(block)
    job = harness.start(payload)
    await wait_until(entered.is_set)
    harness.executor.stop(job, Event.CANCEL, "cancelled")
    release.set()
    assert is_cancellation(await harness.action_for(job))
    assert not harness.executor.running


async def test_strategy_of_a_stuck_job_runs_in_a_thread(harness: ExecutorHarness) -> None:
    entered, release, threads = threading.Event(), threading.Event(), []

    def block(_context: object) -> None:
        entered.set()
        release.wait(60)

    task = harness.task("thread", block, retry_strategy=lambda *_: threads.append(threading.get_ident()))
    job = harness.start(payload_for(task))
    await wait_until(entered.is_set)
    harness.executor.stop(job, Event.TIME_OUT, "timed out")
    harness.executor.stop(job, Event.HARD_TIMEOUT)
    release.set()
    assert isinstance(await harness.action_for(job), RetryAction)
    assert threads
    assert threading.get_ident() not in threads


class Gate:
    """A callback that blocks until the gate is opened."""

    def __init__(self) -> None:
        self.calls: list[object] = []
        self.opened = threading.Event()

    def block(self, value: Any) -> Any:
        self.calls.append(value)
        self.opened.wait()
        return value


@pytest.fixture
def gate() -> Iterator[Gate]:
    yield (gate := Gate())
    gate.opened.set()


async def test_hung_decoding_of_cancelled_jobs_blocks_no_other_job(harness: ExecutorHarness, gate: Gate) -> None:
    task = harness.task("thread", lambda _: None, version=2)
    task.upgrade(from_version=1)(gate.block)
    hung = [harness.start(b'{"task":"sample"}') for _ in range(harness.threads.size)]
    await wait_until(lambda: len(gate.calls) == len(hung))
    for job in hung:
        harness.executor.stop(job, Event.CANCEL, "cancelled")
    assert isinstance(await harness.run(task), Completion)


@pytest.mark.parametrize("event", [Event.TIME_OUT, Event.RELEASE, Event.CANCEL])
async def test_returned_job_completes_despite_slow_encoding(harness: ExecutorHarness, gate: Gate, event: Event) -> None:
    harness.cancel_timeout = 0.01
    harness.app.register_type(Fraction, encode=lambda value: str(gate.block(value)), decode=Fraction)

    @harness.app.task(timeout=0.05)
    async def outlast_timers() -> None:
        await asyncio.Event().wait()

    job = harness.start(payload_for(harness.task("coroutine", lambda _: Fraction(1), timeout=0.05)))
    await wait_until(lambda: bool(gate.calls))
    if event is not Event.TIME_OUT:
        harness.executor.stop(job, event, "stopped")
    await harness.run(outlast_timers)
    gate.opened.set()
    assert isinstance(await harness.action_for(job), Completion)


async def test_around_hook_is_timed_after_encoding(harness: ExecutorHarness) -> None:
    class Hanging(Middleware):
        @contextlib.asynccontextmanager
        async def around_async(self, ctx: Context) -> AsyncIterator[None]:
            yield
            await asyncio.Event().wait()

    harness.app.add_middleware(Hanging())
    harness.app.register_type(Fraction, encode=str, decode=Fraction)
    assert isinstance(await harness.run(harness.task("coroutine", lambda _: Fraction(1), timeout=0.01)), RetryAction)


async def test_strategy_applies_to_a_timeout_while_waiting_for_a_thread(harness: ExecutorHarness) -> None:
    task = harness.task("thread", lambda _: None, timeout=0.01, retry_strategy=lambda *_: Retry(delay=42))
    with harness.busy_threads():
        job = harness.start(payload_for(task))
        await wait_until(lambda: job.is_resolved)
    await harness.executor.wait_idle()
    [(_, action)] = harness.finished
    assert isinstance(action, RetryAction)
    assert action.delay_ms == 42_000


async def test_jobs_start_in_order_although_the_first_is_decoded_last(
    harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.engine.worker.execution.prepare._MAX_ORDER_WAIT_S", 3600)
    started, last_is_decoding = list[int](), threading.Event()

    @harness.app.task(name="sample", version=2)
    async def sample(number: int) -> None:
        started.append(number)

    @sample.upgrade(from_version=1)
    def upgrade(_arguments: Any) -> Any:
        number = jobs.index(CURRENT_JOB.get())
        if number == 0:
            last_is_decoding.wait(60)
        elif number == 1:
            raise ValueError("invalid")
        elif number == 3:
            last_is_decoding.set()
        return {"number": number}

    jobs: list[Any] = [harness.start(b'{"task":"sample"}') for _ in range(4)]
    for job in jobs:
        await harness.action_for(job)
    assert started == [0, 2, 3]
