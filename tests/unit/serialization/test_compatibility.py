"""Producers and workers that see different signatures: other releases, no signature, decorators, missing imports."""

from __future__ import annotations

import enum
import functools
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest
import tenacity

import echomq
from echomq._utils.errors import SignatureMismatchError
from echomq.errors import DecodeError, InvalidArgumentsError, InvalidOptionError, InvalidTaskError
from tests.unit.engine.tasks.helpers import make_app, round_trip

if TYPE_CHECKING:
    import decimal
    from collections.abc import Callable, Iterable
    from sqlite3 import Connection

    from echomq import Context, Depends, Task

ID = UUID(int=1)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


def call_across(producer: Callable[..., Any], worker: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Enqueue with one function's signature and run the job with another, in both encodings."""
    results = []
    for encoding in ("json", "msgpack"):
        app = make_app()
        app.task(name="job")(worker)
        payload = make_app().task(name="job", encoding=encoding)(producer).message(*args, **kwargs).payload()
        call_args, call_kwargs = app.registry.decode(payload).to_call_args({})
        results.append(worker(*call_args, **call_kwargs))
    assert results[0] == results[1]
    return results[0]


def anything(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


class Plan(enum.Enum):
    FREE = "free"


@dataclass
class Address:
    town: str


class Strict(msgspec.Struct, forbid_unknown_fields=True):
    town: str


class Signup(pydantic.BaseModel):
    user: UUID
    plan: Literal["free"] = "free"


def test_new_argument_goes_to_var_kwargs_and_back() -> None:
    def old(n: int, **kwargs: Any) -> Any:
        return n, kwargs

    def new(n: int, *, fast: bool = False, **kwargs: Any) -> Any:
        return n, fast, kwargs

    assert call_across(new, old, 1, fast=True) == (1, {"fast": True})
    assert call_across(old, new, 1, fast=True) == (1, True, {})


def release(
    n: int,
    plan: Plan = Plan.FREE,
    address: Address | None = None,
    strict: Strict | None = None,
    signup: Signup | int | None = None,
    extra: Any = None,
) -> Any:
    return n, plan, address, strict, signup, extra


@pytest.mark.parametrize(
    ("arguments", "is_mismatch"),
    [
        (b'{"n":1,"fast":true}', True),
        (b"{}", True),
        (b'{"*":[1,"free",null,null,null,null,7]}', True),
        (b'{"n":1,"plan":"gold"}', True),
        (b'{"n":1,"address":{}}', True),
        (b'{"n":1,"strict":{"town":"Ely","zip":1}}', True),
        (b'{"n":1,"signup":{"user":"%b","plan":"gold"}}' % str(ID).encode(), True),
        (b'{"n":1,"extra":[{"$echomq":"Money","value":1}]}', True),
        (b'{"n":"1"}', False),
        (b'{"n":1,"signup":{"user":5}}', False),
        (b'{"*":5}', False),
        (b"[1]", False),
    ],
)
def test_only_unknown_and_missing_names_suggest_another_release(arguments: bytes, *, is_mismatch: bool) -> None:
    app = make_app()
    app.task(name="job")(release)
    with pytest.raises(DecodeError) as exc_info:
        app.registry.decode(b'{"task":"job","args":%b}' % arguments)
    assert isinstance(exc_info.value, SignatureMismatchError) is is_mismatch


def test_new_field_of_a_lenient_class_is_ignored() -> None:
    assert call_across(anything, release, 1, address={"town": "Ely", "zip": 1})[2] == Address("Ely")


def test_call_without_a_signature_is_converted_to_the_annotations() -> None:
    received = call_across(anything, release, 1, "free", {"town": "Ely"}, signup={"user": ID}, extra=(NOW, {1: ID}))
    assert received == (1, Plan.FREE, Address("Ely"), None, Signup(user=ID), (NOW, {1: ID}))


def test_function_with_only_variadic_parameters() -> None:
    args, kwargs = (ID, (1, 2), [3]), {"args": NOW, "kwargs": {1: 2}}
    assert call_across(anything, anything, *args, **kwargs) == (args, kwargs)
    assert call_across(anything, anything) == ((), {})


def test_upgrade_receives_and_returns_tagged_values() -> None:
    def old(value: Any) -> None: ...
    def new(user: UUID, extra: Any) -> None: ...

    app = make_app()
    task = app.task(name="job", version=2)(new)
    task.upgrade(from_version=1)(lambda given: {"user": given["value"][0], "extra": given["value"]})
    payload = make_app().task(name="job")(old).message((ID, NOW)).payload()
    assert app.registry.decode(payload).to_call_args({})[1] == {"user": ID, "extra": (ID, NOW)}


def wrap(call: Callable[..., Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator whose wrapper is `call(function, *args, **kwargs)`."""
    return lambda function: functools.wraps(function)(functools.partial(call, function))


def query(db: Connection, n: int) -> Any:
    return db, n


@pytest.mark.parametrize(
    "call",
    [lambda function, *a, **kw: function("db", *a, **kw), lambda function, *a, **kw: function(*a, db="db", **kw)],
    ids=["positional", "keyword"],
)
def test_decorator_supplies_a_parameter(call: Callable[..., Any]) -> None:
    task: Task[..., Any] = make_app().task(supplied=["db"])(wrap(call)(query))
    assert round_trip(task, 5) == ("db", 5)
    with pytest.raises(InvalidArgumentsError, match="supplied by a decorator"):
        task.message(5, db=1)

    undeclared: Task[..., Any] = make_app().task(wrap(call)(query))
    with pytest.raises(InvalidArgumentsError, match=r"@app.task\(supplied="):
        undeclared.message(5)


def test_rejects_invalid_supplied_option() -> None:
    with pytest.raises(InvalidTaskError, match="no such parameter"):
        make_app().task(supplied=["session"])(query)
    with pytest.raises(InvalidOptionError):
        make_app().task(supplied="db")(query)


def positional_only(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any) -> Any:
        return function(*args)

    return wrapper


def names_first_argument(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(key: Any, *args: Any, **kwargs: Any) -> Any:
        return function(key, *args, **kwargs)

    return wrapper


@pytest.mark.parametrize(
    "decorator",
    [functools.cache, tenacity.retry(stop=tenacity.stop_after_attempt(2)), positional_only, names_first_argument],
)
def test_common_decorator_keeps_the_signature(decorator: Callable[..., Any]) -> None:
    def function(user: UUID, n: int = 2) -> Any:
        return user, n

    task: Task[..., Any] = make_app().task(decorator(function))
    assert round_trip(task, user=ID) == (ID, 2)
    with pytest.raises(InvalidArgumentsError):
        task.message(5)


def test_names_imported_only_for_type_checking_accept_any_value() -> None:
    def function(
        ctx: Context,
        prices: Iterable[decimal.Decimal | None],
        db: Annotated[Connection, Depends(list)],
        other: Connection | None = None,
    ) -> decimal.Decimal:
        return ctx, prices, db, other  # type: ignore[return-value]

    task: Task[..., Any] = make_app().task(function)
    assert round_trip(task, iter([ID, None]), other=NOW) == (echomq.Context, [ID, None], echomq.Depends(list), NOW)
    assert task.definition.schema.results.is_untyped


def test_default_of_none_makes_a_parameter_optional() -> None:
    def function(limit: int = None) -> Any:  # type: ignore[assignment]  # noqa: RUF013
        return limit

    assert round_trip(make_app().task(function), None) is None
