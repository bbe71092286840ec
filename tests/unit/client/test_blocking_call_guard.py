"""Calls of plain code in an event loop."""

from collections.abc import Callable
from typing import Any

import pytest

from echomq import EchoMQ, ResultTimeoutError
from echomq.testing import memory_app


def new_app() -> tuple[EchoMQ, Any]:
    app = EchoMQ("unix:///nowhere/at/all.sock")

    @app.task
    def double(number: int) -> int:
        return 2 * number

    return app, double


CALLS: list[tuple[str, Callable[[Any], object]]] = [
    ("enqueue_sync", lambda task: task.enqueue_sync(1)),
    ("enqueue_many_sync", lambda task: task.enqueue_many_sync([(1,)])),
]


@pytest.mark.parametrize(("name", "call"), CALLS)
async def test_in_an_event_loop_it_is_told_once(
    name: str, call: Callable[[Any], object], caplog: pytest.LogCaptureFixture
) -> None:
    app, task = new_app()
    with memory_app(app):
        for _ in range(3):
            call(task)
    [told] = caplog.messages
    assert told == (
        f"`{name}` was called in a running event loop, and blocks it until it returns: use"
        f" `await … .{name.removesuffix('_sync')}(…)` there (said once)"
    )


async def test_so_it_is_of_a_result(caplog: pytest.LogCaptureFixture) -> None:
    app, task = new_app()
    with memory_app(app):
        handle = await task.enqueue(1)
        with pytest.raises(ResultTimeoutError):
            handle.result_sync(timeout=0)
    assert [text.split()[0] for text in caplog.messages] == ["`result_sync`"]


@pytest.mark.parametrize(("name", "call"), CALLS)
def test_plain_code_is_not_told(name: str, call: Callable[[Any], object], caplog: pytest.LogCaptureFixture) -> None:
    app, task = new_app()
    with memory_app(app):
        call(task)
        with pytest.raises(ResultTimeoutError):
            task.enqueue_sync(1).result_sync(timeout=0)
    assert not caplog.records, name
