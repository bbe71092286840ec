"""The time limits that a job stores in place of its task's."""

from typing import Any

import pytest

from echomq import Context, EchoMQ
from echomq.errors import InvalidOptionError
from echomq.testing import memory_app
from echomq.workflows import chain

app = EchoMQ()


@app.task(timeout=10, hard_timeout=15)
def render() -> None: ...


@pytest.mark.parametrize(
    ("options", "limits"),
    [
        ({"timeout": 1}, (1000, 5000)),
        ({"hard_timeout": 2}, (2000, 0)),
        ({"timeout": 1, "hard_timeout": 3}, (1000, 2000)),
    ],
)
def test_job_overrides_the_limits(options: dict[str, Any], limits: tuple[int, int]) -> None:
    request = app.registry.decode(render.options(**options).message().payload())
    assert (request.timeout_ms, request.grace_ms) == limits


def test_hard_timeout_cannot_precede_the_timeout() -> None:
    with pytest.raises(InvalidOptionError):
        render.options(timeout=2, hard_timeout=1)


@pytest.mark.parametrize(
    ("options", "timeout"),
    [
        ({"timeout": None}, None),
        ({"timeout": None, "hard_timeout": None}, None),
        ({"hard_timeout": 7, "timeout": None}, 7),
        ({"headers": None, "tags": None}, 60),
    ],
)
def test_none_turns_an_option_off(options: Any, timeout: int | None) -> None:
    with memory_app() as test:

        @test.app.task(name="limited", timeout=60, hard_timeout=90)
        def limited(ctx: Context) -> float | None:
            return ctx.timeout

        job, workflow = (
            limited.options(job_id=None, **options).enqueue(),
            chain(limited.options(**options).node()).enqueue(),
        )
        test.assert_enqueued(limited.options(**options))
        test.drain()
        assert (job.result(), workflow.result()) == (timeout, timeout)
