"""Which jobs need a thread for the application's code, and what a stop does meanwhile."""

import enum
import threading
from dataclasses import dataclass, field
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic
import pytest

from echomq.engine.worker.attempt.outcome import RetryAction, is_cancellation
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.callbacks import TaskCallbacks
from echomq.protocol import Completion
from echomq.tasks import Retry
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
