"""Exceptions raised by signal handlers during serialization propagate unchanged."""

import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq.serialization.results import ResultCodec
from echomq.serialization.tags import TypeRegistry
from echomq.tasks import Task
from tests.unit.engine.tasks.helpers import make_app


class RequestTimeoutError(Exception):
    """Raised by the signal handler."""


@dataclass
class Slow:
    """Simulates a timeout signal that expected while the value is being decoded."""

    number: int = 0

    def __post_init__(self) -> None:
        if self.number:
            signal.raise_signal(signal.SIGUSR1)


@pytest.fixture(autouse=True)
def timeout_handler() -> Iterator[None]:
    def handler(*_: object) -> None:
        raise RequestTimeoutError

    previous = signal.signal(signal.SIGUSR1, handler)
    yield
    signal.signal(signal.SIGUSR1, previous)


def work(value: Slow) -> None: ...


CHECKS: list[Callable[[Task[..., Any], Slow], object]] = [
    lambda task, slow: task.enqueue(slow),
    lambda task, slow: task.enqueue_many([(slow,)]),
    lambda _, slow: ResultCodec("work", Slow, "json", TypeRegistry()).decode(b'{"number":%d}' % slow.number),
]


@pytest.mark.parametrize("check", CHECKS)
def test_signal_handler_exception_is_not_wrapped(
    check: Callable[[Task[..., Any], Slow], object],
) -> None:
    slow = Slow()
    slow.number = 1
    with pytest.raises(RequestTimeoutError):
        check(make_app().task(work), slow)
