"""What a signal handler raises while a value is checked comes through as it is."""

import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from echomq.tasks import Task
from echomq.tasks.serialization.results import ResultCodec
from tests.unit.tasks.helpers import make_app


class Late(Exception):
    """A time limit."""


@dataclass
class Slow:
    """A value whose check takes so long that the time limit strikes."""

    number: int = 0

    def __post_init__(self) -> None:
        if self.number:
            signal.raise_signal(signal.SIGUSR1)


@pytest.fixture(autouse=True)
def limit() -> Iterator[None]:
    def late(*_: object) -> None:
        raise Late

    before = signal.signal(signal.SIGUSR1, late)
    yield
    signal.signal(signal.SIGUSR1, before)


def work(value: Slow) -> None: ...


CHECKS: list[Callable[[Task[..., Any], Slow], object]] = [
    lambda task, slow: task.enqueue_sync(slow),
    lambda task, slow: task.enqueue_many_sync([(slow,)]),
    lambda _, slow: ResultCodec("work", Slow, "json").decode(b'{"number":%d}' % slow.number),
]


@pytest.mark.parametrize("check", CHECKS)
def test_a_time_limit_that_strikes_in_a_check_is_not_taken_for_the_values(
    check: Callable[[Task[..., Any], Slow], object],
) -> None:
    slow = Slow()
    slow.number = 1
    with pytest.raises(Late):
        check(make_app().task(work), slow)
