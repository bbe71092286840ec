"""Unquoted forward references, which Python evaluates lazily."""

from typing import Any, Literal

import pytest

from echomq import EchoMQ, InvalidArgumentsError, Secret
from echomq.app import state_of
from echomq.errors import InvalidTaskError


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


@pytest.mark.parametrize("prefix", ["def", "async def"])
@pytest.mark.parametrize("hint", ["Secret[UUID]", "Secret[UUID | None]", "Secret[list[UUID]]", "Literal[Kind.made]"])
def test_undefined_name_can_be_a_type_argument(prefix: str, hint: str) -> None:
    namespace: dict[str, Any] = {"app": EchoMQ(), "Secret": Secret, "Literal": Literal, "__name__": __name__}
    exec(f"@app.task\n{prefix} unlock(code: {hint}) -> None: ...", namespace)

    assert b'"code":["a"]' in namespace["unlock"].message(["a"]).payload()
    assert ("code" in namespace["unlock"].definition.secret_paths) == hint.startswith("Secret")


def test_all_invalid_tasks_are_reported_together(namespace: dict[str, Any]) -> None:
    exec("@app.task\ndef pack(box: OrderId, label: OrderId) -> None: ...", namespace)
    namespace["OrderId"] = complex

    with pytest.raises(InvalidTaskError) as exc_info:
        state_of(namespace["app"]).registry.check()
    assert exc_info.value.parameter == "orders"
    assert all(f"'{name}'" in str(exc_info.value) for name in ("orders", "box", "label"))
