"""Whatever a task raises or returns becomes text, of every kind of task, and the next job runs as if nothing was."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from echomq import Middleware
from echomq.protocol.transitions.ack import MAX_ERROR_BYTES
from echomq.worker.outcome import Answered, Buried, Failed, Outcome
from tests.unit.worker.execution import hostile_tasks as nasty
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for

KINDS = pytest.mark.parametrize("kind", nasty.by_kind)


@pytest.fixture
async def bench() -> AsyncIterator[ExecutorHarness]:
    with ExecutorHarness.open() as bench:
        for task in nasty.app.registry:
            bench.app.registry.add(task)
        bench.begin()
        yield bench
    await asyncio.sleep(0)  # what was closed goes with the loop's next turn


async def outcome(bench: ExecutorHarness, kind: str, how: str) -> Outcome:
    async with asyncio.timeout(120):
        return await bench.next_outcome(payload_for(nasty.by_kind[kind], how))


async def runs_on(bench: ExecutorHarness, kind: str) -> None:
    assert isinstance(await outcome(bench, kind, "fine"), Answered)


def is_bounded_text(error: str) -> bool:
    return 0 < len(error.encode()) <= MAX_ERROR_BYTES  # `encode` raises where UTF-8 cannot express it


@KINDS
@pytest.mark.parametrize("how", nasty.RAISED)
async def test_whatever_is_raised_becomes_text(bench: ExecutorHarness, kind: str, how: str) -> None:
    ended = await outcome(bench, kind, how)
    assert isinstance(ended, Failed), ended
    assert is_bounded_text(ended.error)
    assert ended.delay_ms == 7_000
    await runs_on(bench, kind)


@pytest.mark.parametrize("kind", ["coroutine", "coroutine_at_once", "thread", "process"])
@pytest.mark.parametrize("how", nasty.RETURNED)
async def test_whatever_is_returned_and_has_no_form_is_a_failure_that_says_so(
    bench: ExecutorHarness, kind: str, how: str
) -> None:
    ended = await outcome(bench, kind, how)
    assert isinstance(ended, Failed | Buried), ended
    assert is_bounded_text(ended.error)
    await runs_on(bench, kind)


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
@pytest.mark.parametrize("how", nasty.RAISED)
async def test_whatever_is_raised_passes_through_hooks(bench: ExecutorHarness, kind: str, how: str) -> None:
    class Quiet(Middleware):
        async def after(self, ctx: object, value: object, error: BaseException | None) -> None:
            await asyncio.sleep(0)

    bench.app.add_middleware(Quiet())
    bench.begin()
    ended = await outcome(bench, kind, how)
    assert isinstance(ended, Failed), ended
    assert is_bounded_text(ended.error)
    await runs_on(bench, kind)


@pytest.mark.parametrize("kind", ["coroutine", "coroutine_at_once", "thread"])
async def test_an_interrupt_fails_the_attempt(bench: ExecutorHarness, kind: str) -> None:
    async def interrupted() -> None:
        raise KeyboardInterrupt

    def interrupted_plainly() -> None:
        raise KeyboardInterrupt

    function = interrupted_plainly if kind == "thread" else interrupted
    task = bench.app.task(name="interrupted")(function)
    bench.begin()
    ended = await bench.next_outcome(payload_for(task))
    assert isinstance(ended, Failed)
    assert "KeyboardInterrupt" in ended.error


class NoRule(type):
    """A type that no error can be compared with."""

    def __instancecheck__(cls, instance: object) -> bool:
        raise RuntimeError("no comparison for you")


class Incomparable(Exception, metaclass=NoRule):
    """A type that no error can be compared with."""


def exits(error: BaseException, attempt: int) -> None:
    raise SystemExit(attempt)


@pytest.mark.parametrize("options", [{"decide": exits}, {"never_retry": Incomparable}, {"retry_on": Incomparable}])
async def test_a_policy_that_fails_leaves_the_decision_to_the_backoff(
    bench: ExecutorHarness, options: dict[str, Any]
) -> None:
    async def fail() -> None:
        raise ValueError("boom")

    task = bench.app.task(name="fail", backoff=3, **options)(fail)
    bench.begin()
    ended = await bench.next_outcome(payload_for(task))
    assert isinstance(ended, Failed)
    assert ended.delay_ms == 3_000
    assert "boom" in ended.error
    assert any(says in ended.error for says in ("SystemExit", "could not be applied"))
