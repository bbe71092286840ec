"""Constructors reject a string where they expect an object or a flag."""

from collections.abc import Callable
from typing import Any

import pytest

from echomq import EchoMQ, Limit, Worker
from echomq.errors import InvalidOptionError


def report() -> None: ...


@pytest.mark.parametrize(
    "create",
    [
        lambda text: EchoMQ(connection=text),
        lambda text: EchoMQ().task(outlive_lease=text)(report),
        lambda text: Limit(ordered=text),
        lambda text: Worker(EchoMQ(), strict_priority=text),
        Worker,
    ],
)
def test_string_is_not_taken_for_an_object_or_a_flag(create: Callable[[Any], object]) -> None:
    with pytest.raises(InvalidOptionError):
        create("no")
