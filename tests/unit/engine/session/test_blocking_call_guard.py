"""The warning about synchronous calls in a running event loop."""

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
    ("enqueue", lambda task: task.enqueue(1)),
    ("enqueue_many", lambda task: task.enqueue_many([(1,)])),
]


@pytest.mark.parametrize(("name", "call"), CALLS)
async def test_enqueue_sync_warns_once(
    name: str, call: Callable[[Any], object], caplog: pytest.LogCaptureFixture
) -> None:
    app, task = new_app()
    with memory_app(app):
        for _ in range(3):
            call(task)
    assert [record.args for record in caplog.records] == [(name, f"a{name}")]


async def test_result_sync_warns(caplog: pytest.LogCaptureFixture) -> None:
    app, task = new_app()
    with memory_app(app):
        handle = await task.aenqueue(1)
        with pytest.raises(ResultTimeoutError):
            handle.result(timeout=0)
    assert [record.args for record in caplog.records] == [("result", "aresult")]


@pytest.mark.parametrize(("name", "call"), CALLS)
def test_no_warning_outside_event_loop(
    name: str, call: Callable[[Any], object], caplog: pytest.LogCaptureFixture
) -> None:
    app, task = new_app()
    with memory_app(app):
        call(task)
        with pytest.raises(ResultTimeoutError):
            task.enqueue(1).result(timeout=0)
    assert not caplog.records, name
