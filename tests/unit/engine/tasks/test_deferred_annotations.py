"""Unquoted forward references, which Python evaluates lazily."""

from typing import Any

import pytest

from echomq import EchoMQ, InvalidArgumentsError


@pytest.fixture
def namespace() -> dict[str, Any]:
    """The globals of a module whose task refers to `OrderId` before that is defined."""
    namespace: dict[str, Any] = {"app": EchoMQ(), "__name__": __name__}
    exec("@app.task\ndef ship(orders: list[OrderId]) -> OrderId: ...", namespace)
    return namespace


def test_type_can_be_defined_after_the_task(namespace: dict[str, Any]) -> None:
    namespace["OrderId"] = int
    assert b'"orders":[1]' in namespace["ship"].message([1]).payload()
    with pytest.raises(InvalidArgumentsError):
        namespace["ship"].message(["one"])


def test_undefined_type_accepts_any_value(namespace: dict[str, Any]) -> None:
    assert b'"orders":[1,"two"]' in namespace["ship"].message([1, "two"]).payload()
    with pytest.raises(InvalidArgumentsError):
        namespace["ship"].message(1)
