"""Argument serialization, validation and error messages."""

import re
import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

from echomq.errors import DecodeError, InvalidArgumentsError, ValidationError
from echomq.tasks import Context, EnqueueOptions, Task
from tests.unit.engine.tasks.helpers import make_app, round_trip

BERLIN = ZoneInfo("Europe/Berlin")


def echo_task(hint: Any, *, encoding: Any = "json") -> Task[..., Any]:
    """Return a task that takes one parameter of this type and returns it."""

    def function(value: Any) -> Any:
        return value

    function.__annotations__["value"] = hint
    task: Task[..., Any] = make_app().task(encoding=encoding)(function)
    return task


def rejection(task: Task[..., Any], *args: Any, **kwargs: Any) -> tuple[str | None, str]:
    with pytest.raises(InvalidArgumentsError) as exc_info:
        task.message(*args, **kwargs)
    assert isinstance(exc_info.value, ValidationError)
    return exc_info.value.parameter, exc_info.value.reason


def welcome(ctx: Context, user_id: int, subject: str = "", *, copies: int = 1) -> None: ...


@pytest.mark.parametrize(
    ("args", "kwargs", "expected"),
    [
        (("x",), {}, ("user_id", "Expected `int`, got `str` - at `$.user_id`")),
        ((), {}, ("user_id", "missing a required argument: 'user_id'")),
        ((1, "a", 2), {}, (None, "too many positional arguments")),
        ((1,), {"user_id": 2}, ("user_id", "multiple values for argument 'user_id'")),
        ((1,), {"user": 2}, ("user", "got an unexpected keyword argument 'user'. Did you mean `user_id`?")),
        ((1,), {"ctx": None}, ("ctx", "`ctx` is injected by the worker and cannot be passed")),
        ((1,), {"copies": None}, ("copies", "Expected `int`, got `None` - at `$.copies`")),
        ((None, 5), {}, ("user_id", "Expected `int`, got `None` - at `$.user_id`")),
    ],
)
def test_error_names_the_parameter(args: Any, kwargs: Any, expected: tuple[str | None, str]) -> None:
    assert rejection(make_app().task(welcome), *args, **kwargs) == expected


@pytest.mark.parametrize(
    ("args", "reason"),
    [
        ((), "missing a required argument: 'ctx'"),
        (("*.py",), "missing a required argument: 'depth'"),
        ((1, "*.py"), "Expected `int`, got `str` - at `$.depth`"),
    ],
)
def test_error_suggests_annotating_ctx(args: Any, reason: str) -> None:
    def glob(ctx, depth: int) -> None: ...  # type: ignore[no-untyped-def]

    task: Task[..., Any] = make_app().task(glob)
    assert (
        rejection(task, *args)[1] == f"{reason} (to receive the job context, make `ctx: Context` the first parameter)"
    )


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        *[(name, f"`task.options({name}=...).enqueue(...)`") for name in EnqueueOptions.__annotations__],
        ("dealy", "task.options(delay=...)"),
        ("countdown", "task.options(delay=...)"),
        ("eta", "task.options(at=...)"),
        ("task_id", "task.options(job_id=...)"),
        ("backoff", "`@app.task(backoff=...)`"),
        ("zzz", "Valid parameters: user_id, subject, copies"),
    ],
)
def test_unexpected_keyword_error_suggests_the_fix(name: str, advice: str) -> None:
    parameter, reason = rejection(make_app().task(welcome), 1, **{name: 2})
    assert parameter == name
    assert reason.startswith(f"got an unexpected keyword argument {name!r}")
    assert advice in reason


@dataclass
class Item:
    number: int


class Order(msgspec.Struct):
    items: list[Item]
    by: dict[str, tuple[int, Item]] = {}
    also: Item | None = None


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Order, "x", "Expected `Order`, got `str` - at `$.value`"),
        (Order, Decimal(1), "Expected `Order`, got `Decimal` - at `$.value`"),
        (Item | None, 5, "Expected `Item | null`, got `int` - at `$.value`"),
        (int | Item, "x", "Expected `int | Item`, got `str` - at `$.value`"),
        (list[Order], [Item(1)], "Order missing required field `items` - at `$.value[0]`"),
        (Item, {"number": 1}, "dict would be decoded as Item; pass `Item(...)` instead - at `$.value`"),
        (list[Item], [{"number": 1}], "pass `Item(...)` instead - at `$.value[0]`"),
        (dict[str, int], 5, "Expected `object`, got `int` - at `$.value`"),
    ],
)
def test_encode_error_names_the_expected_class(hint: Any, value: Any, expected: str) -> None:
    parameter, reason = rejection(echo_task(hint), value)
    assert parameter == "value"
    assert expected in reason


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b"5", "Expected `Order`, got `int` - at `$.value`"),
        (b"{}", "Order missing required field `items` - at `$.value`"),
        (b'{"items":[5]}', "Expected `Item`, got `int` - at `$.value.items[0]`"),
        (b'{"items":[],"by":{"a":[1,2]}}', "Expected `Item`, got `int` - at `$.value.by[...][1]`"),
        (b'{"items":[],"also":"x"}', "Expected `Item | null`, got `str` - at `$.value.also`"),
    ],
)
def test_decode_error_names_the_expected_nested_class(value: bytes, expected: str) -> None:
    with pytest.raises(DecodeError, match=re.escape(expected)):
        json_codec(echo_task(Order)).decode(b'{"value":%b}' % value)


def test_error_message_names_the_task() -> None:
    task: Task[..., None] = make_app().task(name="welcome")(welcome)
    with pytest.raises(InvalidArgumentsError) as exc_info:
        task.message("x")
    assert str(exc_info.value) == "Invalid arguments for task welcome: Expected `int`, got `str` - at `$.user_id`"


def recursive() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        # Not serializable
        (Any, len, "cannot serialize a value of type builtin_function_or_method.*register_type` - at `$.value`"),
        (dict[str, Any], {"a": [socket.socket]}, "cannot serialize a value of type type.* - at `$.value['a'][0]`"),
        (str, "\ud800", "lone surrogate"),
        (Any, recursive(), "nested too deeply or contains itself - at `$.value`"),
        # Changed by serialization
        (str, b"ab", "Expected `str`, got `bytes` - at `$.value`"),
        (bytes, "YWI=", "str would be decoded as bytes.* - at `$.value`"),
        (str, UUID(int=1), "Expected `str`, got `UUID` - at `$.value`"),
        (set[int], [1, 1], "list would be decoded as set - at `$.value`"),
        # Violates a constraint
        (Annotated[int, msgspec.Meta(ge=1)], 0, "Expected `int` >= 1 - at `$.value`"),
        (Annotated[datetime, msgspec.Meta(tz=True)], datetime(2030, 1, 1), "Expected `datetime` with a timezone"),  # noqa: DTZ001
        (Annotated[datetime, msgspec.Meta(tz=False)], datetime(2030, 1, 1, tzinfo=UTC), "with no timezone"),
        # Numbers out of range
        pytest.param(int, 10**5_000, "Exceeds the limit", id="a number of 5000 digits"),
    ],
)
def test_rejects_values_that_do_not_round_trip(hint: Any, value: Any, expected: str) -> None:
    parameter, reason = rejection(echo_task(hint), value)
    assert parameter == "value"
    assert all(part in reason for part in expected.split(".*"))
    assert len(reason) < 700


@pytest.mark.parametrize(
    ("hint", "given", "expected"),
    [
        (float, 1, 1.0),
        (Any, (1, (2,)), (1, (2,))),
        (list[int], (1, 2), [1, 2]),
        (tuple[int, ...], [1, 2], (1, 2)),
        (Decimal, 3, Decimal(3)),
        pytest.param(int, 10**4_000, 10**4_000, id="a number of 4000 digits"),
        (Any, 2**70, 2**70),
        (bytearray, b"ab", bytearray(b"ab")),
        (object, {"a": [None, 1.5]}, {"a": [None, 1.5]}),
    ],
)
def test_converts_equivalent_values_to_the_annotated_type(hint: Any, given: Any, expected: Any) -> None:
    value = round_trip(echo_task(hint), given)
    assert value == expected
    assert type(value) is type(expected)


def test_datetime_in_dst_fold_keeps_timestamp_and_offset() -> None:
    for fold in (0, 1):
        given = datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=fold)
        value = round_trip(echo_task(datetime), given)
        assert value.timestamp() == given.timestamp()
        assert value.utcoffset() == given.utcoffset()


def test_msgpack_accepts_nan_and_limits_integers_to_64_bits() -> None:
    value = round_trip(echo_task(float, encoding="msgpack"), float("nan"))
    assert value != value  # NaN
    assert rejection(echo_task(int, encoding="msgpack"), 2**64)[0] == "value"


def test_compares_fields_if_eq_raises() -> None:
    class Incomparable(msgspec.Struct, eq=False):
        number: int

        def __eq__(self, other: object) -> bool:
            raise RuntimeError("cannot compare")

        __hash__ = None  # type: ignore[assignment]

    assert round_trip(echo_task(Incomparable), Incomparable(1)).number == 1


def deep(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


@pytest.fixture
def default_recursion_limit() -> Iterator[None]:
    """Restore the default limit, which mypy and Hypothesis raise."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(1_000)
    yield
    sys.setrecursionlimit(before)


@pytest.mark.slow
@pytest.mark.usefixtures("default_recursion_limit")
def test_deep_nesting_is_rejected_on_encode_and_decode() -> None:
    task = echo_task(Any)
    assert round_trip(task, deep(100)) == deep(100)
    assert rejection(task, deep(1_000_000))[1].startswith("the value is nested too deeply")
    with pytest.raises(DecodeError, match="nested too deeply"):
        json_codec(task).decode(b'{"value":' + b"[" * 1_000_000 + b"]" * 1_000_000 + b"}")


def json_codec(task: Task[..., Any]) -> Any:
    return task.definition.schema.arguments("json")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (b' {\n "value" : 1 ,\t"other": "a" } ', {"value": 1, "other": "a"}),
        (b'{"other":"a","value":1}', {"value": 1, "other": "a"}),
        (b'{"\\u0076alue":1,"other":"\\u00e9\\ud83d\\ude00\\/"}', {"value": 1, "other": "é😀/"}),
        (b'{"value":1,"value":2}', {"value": 2}),
        (b'{"value":-0}', {"value": 0}),
    ],
)
def test_decodes_valid_json_variants(arguments: bytes, expected: dict[str, Any]) -> None:
    def function(value: int, other: str = "") -> None: ...

    task = make_app().task(function)
    assert json_codec(task).to_call_args(json_codec(task).decode(arguments), {}) == ((), expected)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (b'{"value":1.0}', "Expected `int`, got `float` - at `$.value`"),
        (b'{"value":"1"}', "Expected `int`, got `str` - at `$.value`"),
        (b'{"value":1,"more":2}', "unknown argument 'more'"),
        (b"{}", "missing argument `value`"),
        (b"[1]", "Expected `object`, got `array`"),
        (b"null", "Expected `object`, got `null`"),
        (b'{"value":NaN}', "malformed"),
        (b'{"value":1}x', "malformed"),
        (b"{'value':1}", "malformed"),
        (b'{"value":1,}', "malformed"),
        (b'{"value":1', "truncated"),
        (b'{"\\ud800 and more":1}', "surrogate"),
        (b"", "truncated"),
        (b'{"\xff":1}', "UTF-8"),
        (b'\xef\xbb\xbf{"value":1}', "malformed"),
        (b'{"value":' + b"1" * 1_000_000 + b"}", "out of range"),
        (b'{"' + b"x" * 1_000_000 + b'":1}', "unknown argument 'xxx"),
    ],
)
def test_rejects_malformed_or_mistyped_json(arguments: bytes, expected: str) -> None:
    with pytest.raises(DecodeError) as exc_info:
        json_codec(echo_task(int)).decode(arguments)
    assert expected in exc_info.value.reason
    assert len(exc_info.value.reason) < 600
    assert exc_info.value.task == f"{__name__}.function"


def test_defaults_are_applied_at_run_time() -> None:
    missing = object()

    def function(one: int, other: Any = missing) -> tuple[int, Any]:
        return one, other

    task = make_app().task(function)
    assert task.message(1).arguments == b'{"one":1}'
    assert round_trip(task, 1) == (1, missing)
    assert round_trip(task, 1, None) == (1, None)


def test_old_payload_survives_reordered_and_added_parameters() -> None:
    def before(one: int, other: str) -> None: ...
    def after(other: str, *, added: int = 0, one: int) -> None: ...

    tasks = [make_app().task(name="moved")(function) for function in (before, after)]
    old = tasks[0].message(1, "a").payload()
    codec = tasks[1].definition.schema.arguments("json")
    assert codec.to_call_args(codec.decode(b'{"one":1,"other":"a"}'), {}) == ((), {"one": 1, "other": "a"})
    assert b'{"one":1,"other":"a"}' in old


def every_kind(one: int, /, two: int = 2, *rest: int, three: int, four: int = 4, **more: int) -> Any:
    return one, two, rest, three, four, more


@pytest.mark.parametrize(
    ("args", "kwargs", "arguments"),
    [
        ((1,), {"three": 3}, b'{"*":[1],"three":3}'),
        ((1, 5), {"three": 3, "four": 5}, b'{"*":[1],"two":5,"three":3,"four":5}'),
        ((1,), {"two": 5, "three": 3}, b'{"*":[1],"two":5,"three":3}'),
        ((1, 5, 6, 7), {"three": 3, "five": 5}, b'{"*":[1,5,6,7],"three":3,"five":5}'),
        ((1,), {"three": 3, "one": 8}, b'{"*":[1],"three":3,"one":8}'),
        ((1,), {"three": 3, "rest": 8}, b'{"*":[1],"three":3,"rest":8}'),
    ],
)
def test_arguments_are_stored_by_name_where_python_allows_it(args: Any, kwargs: Any, arguments: bytes) -> None:
    task = make_app().task(every_kind)
    assert task.message(*args, **kwargs).arguments == arguments
    assert round_trip(task, *args, **kwargs) == every_kind(*args, **kwargs)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [(b'{"*":[1,2],"two":3}', "two"), (b'{"one":1,"ctx":1}', "ctx"), (b'{"one":1,"$echomq":"set"}', "$echomq")],
)
def test_var_kwargs_cannot_shadow_another_parameter(arguments: bytes, name: str) -> None:
    def function(ctx: Context, one: int, two: int = 2, **more: Any) -> None: ...

    with pytest.raises(DecodeError, match="conflicts with another argument") as exc_info:
        json_codec(make_app().task(function)).decode(arguments)
    assert exc_info.value.parameter == name


@pytest.mark.parametrize("name", ["*", "$echomq"])
def test_var_kwargs_cannot_use_a_reserved_key(name: str) -> None:
    assert rejection(make_app().task(every_kind), 1, three=3, **{name: 4})[0] == name


def test_var_kwargs_cannot_pass_an_injected_parameter() -> None:
    def function(ctx: Context, **more: int) -> None: ...

    assert rejection(make_app().task(function), ctx=5) == (
        "ctx",
        "`ctx` is injected by the worker and cannot be passed",
    )


def test_injected_values_are_merged_with_arguments() -> None:
    def by_position(ctx: Context, one: int, /, *rest: int) -> Any:
        return ctx, one, rest

    def by_name(ctx: Context, one: int, two: int = 2) -> Any:
        return one, ctx, two

    assert round_trip(make_app().task(by_position), 1, 2, 3) == (Context, 1, (2, 3))
    assert round_trip(make_app().task(by_name), 1, two=3) == (1, Context, 3)


def test_function_without_parameters() -> None:
    def function() -> str:
        return "ran"

    task = make_app().task(name="function")(function)
    assert task.message().payload() == b'{"task":"function","args":{}}'
    assert round_trip(task) == "ran"
    assert rejection(task, 1) == (None, "too many positional arguments")


def test_exception_in_post_init_becomes_decode_error() -> None:
    class Validated(msgspec.Struct):
        number: int

        def __post_init__(self) -> None:
            if self.number > 1:
                raise KeyError(self.number)

    with pytest.raises(DecodeError, match="2") as exc_info:
        json_codec(echo_task(Validated)).decode(b'{"value":{"number":2}}')
    assert isinstance(exc_info.value.__cause__, KeyError)


def test_function_with_200_parameters() -> None:
    names = [f"a{index}" for index in range(200)]
    scope: dict[str, Callable[..., Any]] = {}
    exec(f"def wide({', '.join(names)}): return sum([{', '.join(names)}])", scope)
    assert round_trip(make_app().task(scope["wide"]), *range(200)) == sum(range(200))
