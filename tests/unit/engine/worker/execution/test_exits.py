"""A task that exits with status 0 has succeeded, unless a signal has made it exit."""

import asyncio
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import typer

from echomq import BatchItem, Context, Depends, EchoMQ
from echomq.testing import AttemptOutcome, MemoryApp, memory_app

SIGNAL = signal.SIGUSR2


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    previous = signal.getsignal(SIGNAL)
    with memory_app(EchoMQ()) as test:
        yield test
    signal.signal(SIGNAL, previous)


def run_command() -> None:
    command = typer.Typer()
    command.command()(lambda: None)
    command([])


def exit_in_event_loop() -> None:
    async def main() -> None:
        sys.exit(0)

    asyncio.run(main())


def receive(handler: Callable[..., object]) -> None:
    signal.signal(SIGNAL, handler)
    signal.raise_signal(SIGNAL)


def forget_arguments(signum: int, frame: object) -> None:
    del signum, frame
    sys.exit(0)


def restore_default(*_: object) -> None:
    signal.signal(SIGNAL, signal.SIG_DFL)
    sys.exit(0)


def exit_after_cleanup(handler: Callable[..., object]) -> None:
    try:
        receive(handler)
    except BaseException:
        sys.exit(0)


def receive_in_event_loop(handler: Callable[[], object]) -> None:
    async def main() -> None:
        asyncio.get_running_loop().add_signal_handler(SIGNAL, handler)
        signal.raise_signal(SIGNAL)
        await asyncio.Event().wait()

    asyncio.run(main())


BODIES: dict[str, tuple[Callable[[], object], AttemptOutcome]] = {
    "command": (run_command, AttemptOutcome.COMPLETED),
    "no status": (sys.exit, AttemptOutcome.COMPLETED),
    "status 2": (lambda: sys.exit(2), AttemptOutcome.RETRIED),
    "message": (lambda: sys.exit(""), AttemptOutcome.RETRIED),
    "handler": (lambda: receive(lambda *_: sys.exit(0)), AttemptOutcome.RETRIED),
    "partial": (lambda: receive(partial(lambda code, _signum, _frame: sys.exit(code), 0)), AttemptOutcome.RETRIED),
    "handler without arguments": (lambda: receive(forget_arguments), AttemptOutcome.RETRIED),
    "removed handler": (lambda: receive(restore_default), AttemptOutcome.RETRIED),
    "cleanup": (lambda: exit_after_cleanup(lambda *_: 1 / 0), AttemptOutcome.RETRIED),
    "interrupt": (lambda: exit_after_cleanup(signal.default_int_handler), AttemptOutcome.RETRIED),
    "own loop": (exit_in_event_loop, AttemptOutcome.COMPLETED),
    "own loop, handler": (lambda: receive_in_event_loop(lambda: sys.exit(0)), AttemptOutcome.RETRIED),
    "own loop, sys.exit": (lambda: receive_in_event_loop(sys.exit), AttemptOutcome.RETRIED),
}


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        (name, kind)
        for name in BODIES
        for kind in ("sync", "step", "async", "generator")
        if "own loop" not in name or kind in ("sync", "step")
    ],
)
def test_outcome_follows_the_exit(test: MemoryApp, name: str, kind: str) -> None:
    body, expected = BODIES[name]

    def sync() -> None:
        body()

    def step(ctx: Context) -> None:
        ctx.step("send", sync)

    async def coroutine() -> None:
        body()

    async def generator() -> Any:
        yield 1
        body()

    function: Any = {"sync": sync, "step": step, "async": coroutine, "generator": generator}[kind]
    test.app.task(name="send", backoff=60)(function).enqueue()

    assert test.drain(raise_errors=False).outcomes == {expected: 1}


def test_dependency_sees_a_success(test: MemoryApp) -> None:
    events = []

    def transaction() -> Iterator[None]:
        yield
        events.append("committed")

    @test.app.task
    def send(ctx: Context, _: None = Depends(transaction)) -> None:
        ctx.log(f"sending {ctx.idempotency_key('mail')}")
        sys.exit(0)

    send.enqueue()
    test.drain()
    assert events == ["committed"]


def test_exit_completes_no_job_that_a_batch_has_not_reached(test: MemoryApp) -> None:
    sent = set()

    @test.app.batch_task(max_size=3, max_wait=1)
    def send(items: list[BatchItem[int, None]]) -> None:
        for item in items:
            sent.add(item.value)
            sys.exit(0)

    handles = send.enqueue_many([(number,) for number in range(3)])
    test.run_for(60, raise_errors=False)

    assert (sent, {handle.status().state for handle in handles}) == ({0, 1, 2}, {"completed"})


@pytest.mark.parametrize("is_async", [False, True])
def test_exit_that_would_skip_items_is_refused(test: MemoryApp, is_async: bool) -> None:
    def function(ctx: Context) -> None:
        for _ in ctx.iterate("users", "abc"):
            run_command()

    async def coroutine(ctx: Context) -> None:
        async for _ in ctx.aiterate("users", "abc"):
            run_command()

    body: Any = coroutine if is_async else function
    test.app.task(body).enqueue()

    assert test.drain(raise_errors=False).outcomes == {AttemptOutcome.DEAD: 1}
