"""Keys that are derived from arguments whose encoding differs each time."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Annotated, Any

import pydantic
import pytest

from echomq import EchoMQ, Limit, Unique
from echomq.errors import InvalidArgumentsError
from echomq.testing import memory_app

NONCES = count()


def seal(text: str) -> str:
    return f"{next(NONCES)}:{text}"


def unseal(text: str) -> str:
    return text.rpartition(":")[2]


@dataclass(frozen=True)
class Sealed:
    text: str


class Customer(pydantic.BaseModel):
    id: int
    name: Annotated[str, pydantic.PlainSerializer(seal), pydantic.BeforeValidator(unseal)]


@pytest.fixture
def app() -> EchoMQ:
    app = EchoMQ()
    app.register_type(Sealed, encode=lambda value: seal(value.text), decode=lambda text: Sealed(unseal(text)))
    return app


def sealed(number: int, value: Sealed) -> None: ...
def nested(number: int, value: Any) -> None: ...
def model(number: int, value: Customer) -> None: ...


@pytest.mark.parametrize(
    ("function", "value", "options"),
    [
        (sealed, Sealed("a"), {"unique": True}),
        (nested, {"a": [Sealed("a")]}, {"unique": Unique(debounce=5)}),
        (sealed, Sealed("a"), {"limit": Limit(ordered=True, key="value")}),
        (sealed, Sealed("a"), {"tags": ["a:{value.value}"]}),
        (model, Customer(id=1, name="a"), {"tags": ["a:{value.name}"]}),
    ],
)
def test_randomized_key_is_rejected(app: EchoMQ, function: Callable[..., None], value: object, options: Any) -> None:
    task = app.task(**options)(function)
    with memory_app(app), pytest.raises(InvalidArgumentsError) as raised:
        task.enqueue(1, value)
    assert raised.value.parameter == "value"


@pytest.mark.parametrize(
    ("function", "value", "options"),
    [
        (sealed, Sealed("a"), {"unique": Unique(by=["number"]), "limit": Limit(concurrency=1, key="value.text")}),
        (model, Customer(id=1, name="a"), {"unique": True, "tags": ["a:{value.id}"]}),
    ],
)
def test_other_keys_are_equal(app: EchoMQ, function: Callable[..., None], value: object, options: Any) -> None:
    task = app.task(**options)(function)
    with memory_app(app):
        assert task.enqueue(1, value).job_id == task.enqueue(1, value).job_id


@pytest.mark.parametrize(("function", "value"), [(sealed, Sealed("a")), (model, Customer(id=1, name="a"))])
def test_declared_schedule_rejects_randomized_arguments(app: EchoMQ, function: Any, value: object) -> None:
    with pytest.raises(InvalidArgumentsError) as raised:
        app.every(60, args=(1, value))(app.task(function))
    assert raised.value.parameter == "value"
