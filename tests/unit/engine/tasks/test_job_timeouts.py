"""The time limits that a job stores in place of its task's."""

from typing import Any

import pytest

from echomq import EchoMQ
from echomq.errors import InvalidOptionError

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
