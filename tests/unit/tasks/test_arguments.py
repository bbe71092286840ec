"""The sentences about arguments that do not fit, and what the page of the wire states about odd values."""

import re
import socket
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

from echomq.errors import DecodeError, InvalidArgumentsError, ValidationError
from echomq.tasks import Context, EnqueueOptions, Task
from tests.unit.tasks.helpers import make_app, round_trip

BERLIN = ZoneInfo("Europe/Berlin")


def taking(hint: Any, *, encoding: Any = "json") -> Task[..., Any]:
    """Return a task with one parameter, `value`, of this hint."""

    def function(value: Any) -> Any:
        return value

    function.__annotations__["value"] = hint
    task: Task[..., Any] = make_app().task(encoding=encoding)(function)
    return task


def refusal(task: Task[..., Any], *args: Any, **kwargs: Any) -> tuple[str | None, str]:
    with pytest.raises(InvalidArgumentsError) as refused:
        task.message(*args, **kwargs)
    assert isinstance(refused.value, ValidationError)
    return refused.value.parameter, refused.value.reason


def welcome(ctx: Context, user_id: int, subject: str = "", *, copies: int = 1) -> None: ...


@pytest.mark.parametrize(
    ("args", "kwargs", "answer"),
    [
        (("x",), {}, ("user_id", "Expected `int`, got `str` - at `$.user_id`")),
        ((), {}, ("user_id", "missing a required argument: 'user_id'")),
        ((1, "a", 2), {}, (None, "too many positional arguments")),
        ((1,), {"user_id": 2}, ("user_id", "multiple values for argument 'user_id'")),
        (
            (1,),
            {"user": 2},
            (
                "user",
                (
                    "got an unexpected keyword argument 'user': do you mean `user_id`? It is no parameter (user_id,"
                    f" subject, copies) and no option of enqueueing ({', '.join(EnqueueOptions.__annotations__)})"
                ),
            ),
        ),
        ((1,), {"ctx": None}, ("ctx", "`ctx` is given by the worker")),
        ((1,), {"copies": None}, ("copies", "Expected `int`, got `None` - at `$.copies`")),
        ((None, 5), {}, ("user_id", "Expected `int`, got `None` - at `$.user_id`")),
    ],
)
def test_a_sentence_names_the_parameter(args: Any, kwargs: Any, answer: tuple[str | None, str]) -> None:
    assert refusal(make_app().task(welcome), *args, **kwargs) == answer


@pytest.mark.parametrize(
    ("args", "reason"),
    [
        ((), "missing a required argument: 'ctx'"),
        (("*.py",), "missing a required argument: 'depth'"),
        ((1, "*.py"), "Expected `int`, got `str` - at `$.depth`"),
    ],
)
def test_a_context_without_a_hint_is_asked_for_one(args: Any, reason: str) -> None:
    def glob(ctx, depth: int) -> None: ...  # type: ignore[no-untyped-def]  # that is the point

    task: Task[..., Any] = make_app().task(glob)
    assert refusal(task, *args)[1] == f"{reason}; hint `ctx` with `Context`, and the worker gives it"


@pytest.mark.parametrize(
    ("name", "guess"),
    [
        ("dealy", ": do you mean `delay`?"),
        ("countdown", ": do you mean `delay`?"),
        ("eta", ": do you mean `at`?"),
        ("task_id", ": do you mean `job`?"),
        ("queue", ", which is the task's own, for all its jobs: `@app.task(queue=…)`;"),
        ("zzz", "; it is no parameter"),
    ],
)
def test_a_name_that_is_nothing_gets_the_near_one(name: str, guess: str) -> None:
    parameter, reason = refusal(make_app().task(welcome), 1, **{name: 2})
    assert parameter == name
    assert reason.startswith(f"got an unexpected keyword argument {name!r}{guess}")
    assert all(option in reason for option in (*EnqueueOptions.__annotations__, "subject"))


@dataclass
class Item:
    number: int


class Order(msgspec.Struct):
    items: list[Item]
    by: dict[str, tuple[int, Item]] = {}
    also: Item | None = None


@pytest.mark.parametrize(
    ("hint", "value", "sentence"),
    [
        (Order, "x", "Expected `Order`, got `str` - at `$.value`"),
        (Order, Decimal(1), "Expected `Order`, got `Decimal` - at `$.value`"),
        (Item | None, 5, "Expected `Item | null`, got `int` - at `$.value`"),
        (int | Item, "x", "Expected `int | Item`, got `str` - at `$.value`"),
        (list[Order], [Item(1)], "Order missing required field `items` - at `$.value[0]`"),
        (
            Item,
            {"number": 1},
            "a dict arrives as an Item: the hint asks for an Item, so give one, as `Item(**…)` - at `$.value`",
        ),
        (list[Item], [{"number": 1}], "an Item, so give one, as `Item(**…)` - at `$.value[0]`"),
        (dict[str, int], 5, "Expected `object`, got `int` - at `$.value`"),
    ],
)
def test_a_sentence_names_the_class_that_the_hint_asks_for(hint: Any, value: Any, sentence: str) -> None:
    parameter, reason = refusal(taking(hint), value)
    assert parameter == "value"
    assert sentence in reason


@pytest.mark.parametrize(
    ("value", "sentence"),
    [
        (b"5", "Expected `Order`, got `int` - at `$.value`"),
        (b"{}", "Order missing required field `items` - at `$.value`"),
        (b'{"items":[5]}', "Expected `Item`, got `int` - at `$.value.items[0]`"),
        (b'{"items":[],"by":{"a":[1,2]}}', "Expected `Item`, got `int` - at `$.value.by[...][1]`"),
        (b'{"items":[],"also":"x"}', "Expected `Item | null`, got `str` - at `$.value.also`"),
    ],
)
def test_so_does_the_sentence_about_a_payload_however_deep(value: bytes, sentence: str) -> None:
    with pytest.raises(DecodeError, match=re.escape(sentence)):
        coder(taking(Order)).decode(b'{"value":%b}' % value)


def misuse(task: Task[..., Any]) -> None:
    task.message("x")


def test_the_whole_sentence_says_that_nothing_was_sent() -> None:
    with pytest.raises(InvalidArgumentsError) as refused:
        misuse(make_app().task(welcome))
    assert str(refused.value) == (
        "the task welcome does not take the arguments: Expected `int`, got `str` - at `$.user_id` (nothing was sent)"
    )


def recursive() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


@pytest.mark.parametrize(
    ("hint", "value", "sentence"),
    [
        # what cannot be encoded
        (Any, len, "a value of the type builtin_function_or_method has no form that can travel - at `$.value`"),
        (dict[str, Any], {"a": [socket.socket]}, "a value of the type type has no form that can travel - at `$.value`"),
        (str, "\ud800", "a text in it has half a surrogate pair, which UTF-8 cannot express - at `$.value`"),
        (Any, recursive(), "it is nested too deeply, or contains itself - at `$.value`"),
        # what would arrive as something else
        (str, b"ab", "a bytes arrives as a str - at `$.value`"),
        (bytes, "YWI=", "a str arrives as a bytes - at `$.value`"),
        (str, UUID(int=1), "an UUID arrives as a str - at `$.value`"),
        (Any, date(2030, 1, 1), "a date arrives as a str - at `$.value`"),
        (Any, {1: 2}, "the key 1 arrives changed - at `$.value`"),
        (dict[str, Any], {"a": [1, {2}]}, "a set arrives as a list - at `$.value[…][1]`"),
        (set[int], [1, 1], "a list arrives as a set - at `$.value`"),
        (datetime, datetime(1890, 1, 1, tzinfo=BERLIN), "a datetime arrives changed - at `$.value`"),
        (time, time(12, tzinfo=BERLIN), "a time arrives changed - at `$.value`"),
        (list[time], [time(12, tzinfo=BERLIN)], "a time arrives changed - at `$.value[0]`"),
        # what a hint forbids
        (Annotated[int, msgspec.Meta(ge=1)], 0, "Expected `int` >= 1 - at `$.value`"),
        (Annotated[datetime, msgspec.Meta(tz=True)], datetime(2030, 1, 1), "Expected `datetime` with a timezone"),  # noqa: DTZ001
        (Annotated[datetime, msgspec.Meta(tz=False)], datetime(2030, 1, 1, tzinfo=UTC), "with no timezone"),
        # numbers
        (float, float("inf"), "Expected `float`, got `null` - at `$.value`; NaN and infinities have no form in JSON"),
        (Any, [{"a": float("nan")}], "a float arrives as a NoneType .*; NaN and infinities have no form in JSON"),
        pytest.param(int, 10**5_000, "Exceeds the limit", id="a number of 5000 digits"),
    ],
)
def test_a_value_that_would_not_arrive_is_refused(hint: Any, value: Any, sentence: str) -> None:
    parameter, reason = refusal(taking(hint), value)
    assert parameter == "value"
    assert all(part in reason for part in sentence.split(".*"))
    assert len(reason) < 700


@pytest.mark.parametrize(
    ("hint", "given", "there"),
    [
        (float, 1, 1.0),
        (Any, (1, (2,)), [1, [2]]),
        (list[int], (1, 2), [1, 2]),
        (tuple[int, ...], [1, 2], (1, 2)),
        (Decimal, 3, Decimal(3)),
        pytest.param(int, 10**4_000, 10**4_000, id="a number of 4000 digits"),
        (Any, 2**70, 2**70),
        (bytearray, b"ab", bytearray(b"ab")),
        (object, {"a": [None, 1.5]}, {"a": [None, 1.5]}),
    ],
)
def test_a_value_may_arrive_as_the_hint_says(hint: Any, given: Any, there: Any) -> None:
    value = round_trip(taking(hint), given)
    assert value == there
    assert type(value) is type(there)


def test_an_instant_keeps_its_place_in_time_and_loses_the_name_of_its_zone() -> None:
    for fold in (0, 1):  # the hour that comes twice
        given = datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN, fold=fold)
        value = round_trip(taking(datetime), given)
        assert value.timestamp() == given.timestamp()
        assert value.utcoffset() == given.utcoffset()


def test_msgpack_knows_nan_and_ends_at_64_bits() -> None:
    value = round_trip(taking(float, encoding="msgpack"), float("nan"))
    assert value != value  # NaN
    assert refusal(taking(int, encoding="msgpack"), 2**64)[0] == "value"


def test_a_value_whose_own_equality_fails_is_refused() -> None:
    class Odd(msgspec.Struct, eq=False):
        number: int

        def __eq__(self, other: object) -> bool:
            raise RuntimeError("cannot tell")

        __hash__ = None  # type: ignore[assignment]

    assert refusal(taking(Odd), Odd(1)) == (None, "cannot tell")


def deep(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


@pytest.fixture
def usual_stack() -> Iterator[None]:
    """Python's own bound on calls in calls, which other tools of the tests raise."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(1_000)
    yield
    sys.setrecursionlimit(before)


@pytest.mark.usefixtures("usual_stack")
def test_nesting_has_a_bound_on_both_sides() -> None:
    task = taking(Any)
    assert round_trip(task, deep(100)) == deep(100)
    assert refusal(task, deep(5_000))[1].startswith("it is nested too deeply")
    with pytest.raises(DecodeError, match="nested too deeply"):
        coder(task).decode(b'{"value":' + b"[" * 100_000 + b"]" * 100_000 + b"}")


def coder(task: Task[..., Any]) -> Any:
    return task.definition.schema.arguments("json")


@pytest.mark.parametrize(
    ("arguments", "there"),
    [
        (b' {\n "value" : 1 ,\t"other": "a" } ', {"value": 1, "other": "a"}),
        (b'{"other":"a","value":1}', {"value": 1, "other": "a"}),
        (b'{"\\u0076alue":1,"other":"\\u00e9\\ud83d\\ude00\\/"}', {"value": 1, "other": "é😀/"}),
        (b'{"value":1,"value":2}', {"value": 2}),
        (b'{"value":-0}', {"value": 0}),
    ],
)
def test_what_other_languages_may_write(arguments: bytes, there: dict[str, Any]) -> None:
    def function(value: int, other: str = "") -> None: ...

    task = make_app().task(function)
    assert coder(task).to_call_args(coder(task).decode(arguments), {}) == ((), there)


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (b'{"value":1.0}', "Expected `int`, got `float` - at `$.value`"),
        (b'{"value":"1"}', "Expected `int`, got `str` - at `$.value`"),
        (b'{"value":1,"more":2}', "Object contains unknown field `more`"),
        (b"{}", "Object missing required field `value`"),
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
        (b'{"' + b"x" * 1_000_000 + b'":1}', "Object contains unknown field `xxx"),
    ],
)
def test_what_is_not_taken_from_other_languages(arguments: bytes, sentence: str) -> None:
    with pytest.raises(DecodeError) as refused:
        coder(taking(int)).decode(arguments)
    assert sentence in refused.value.reason
    assert len(refused.value.reason) < 600
    assert refused.value.task == "function"


def test_a_default_is_the_functions_own_when_it_runs() -> None:
    missing = object()

    def function(one: int, other: Any = missing) -> tuple[int, Any]:
        return one, other

    task = make_app().task(function)
    assert task.message(1).arguments == b'{"one":1}'
    assert round_trip(task, 1) == (1, missing)
    assert round_trip(task, 1, None) == (1, None)


def test_a_parameter_may_move_and_one_with_a_default_may_be_added() -> None:
    def before(one: int, other: str) -> None: ...
    def after(other: str, *, added: int = 0, one: int) -> None: ...

    made = [make_app().task(name="moved")(each) for each in (before, after)]
    old = made[0].message(1, "a").payload()
    request = made[1].definition.schema.arguments("json")
    assert request.to_call_args(request.decode(b'{"one":1,"other":"a"}'), {}) == ((), {"one": 1, "other": "a"})
    assert b'{"one":1,"other":"a"}' in old


def every_kind(one: int, /, two: int = 2, *rest: int, three: int, four: int = 4, **more: int) -> Any:
    return one, two, rest, three, four, more


@pytest.mark.parametrize(
    ("args", "kwargs", "arguments"),
    [
        ((1,), {"three": 3}, b'{"one":1,"three":3}'),
        ((1, 5), {"three": 3, "four": 5}, b'{"one":1,"two":5,"three":3,"four":5}'),
        ((1,), {"two": 5, "three": 3}, b'{"one":1,"two":5,"three":3}'),
        ((1, 5, 6, 7), {"three": 3, "five": 5}, b'{"one":1,"two":5,"rest":[6,7],"three":3,"more":{"five":5}}'),
        ((1,), {"three": 3, "one": 8}, b'{"one":1,"three":3,"more":{"one":8}}'),
        ((1,), {"three": 3, "rest": 8}, b'{"one":1,"three":3,"more":{"rest":8}}'),
    ],
)
def test_every_kind_of_parameter_travels_under_its_name(args: Any, kwargs: Any, arguments: bytes) -> None:
    task = make_app().task(every_kind)
    assert task.message(*args, **kwargs).arguments == arguments
    assert round_trip(task, *args, **kwargs) == every_kind(*args, **kwargs)


def test_rest_that_was_written_without_what_stands_before_it_gets_the_defaults() -> None:
    task = make_app().task(every_kind)
    args, kwargs = coder(task).to_call_args(coder(task).decode(b'{"one":1,"rest":[6],"three":3}'), {})
    assert every_kind(*args, **kwargs) == (1, 2, (6,), 3, 4, {})


@pytest.mark.parametrize("name", ["two", "three", "ctx"])
def test_more_cannot_name_another_parameter(name: str) -> None:
    def function(one: int, /, two: int = 2, *, three: int = 3, ctx: Context | None = None, **more: int) -> None: ...

    task = make_app().task(function)
    with pytest.raises(DecodeError, match=f"it has `{name}`, which is another parameter") as refused:
        coder(task).decode(b'{"one":1,"more":{"%b":1}}' % name.encode())
    assert refused.value.parameter == "more"


def test_more_does_not_take_what_the_worker_gives() -> None:
    def function(ctx: Context, **more: int) -> None: ...

    assert refusal(make_app().task(function), ctx=5) == ("ctx", "`ctx` is given by the worker")


def test_what_is_injected_is_called_with_beside_the_arguments() -> None:
    def by_position(ctx: Context, one: int, /, *rest: int) -> Any:
        return ctx, one, rest

    def by_name(one: int, ctx: Context, two: int = 2) -> Any:
        return one, ctx, two

    assert round_trip(make_app().task(by_position), 1, 2, 3) == (Context, 1, (2, 3))
    assert round_trip(make_app().task(by_name), 1, two=3) == (1, Context, 3)


def test_a_function_without_parameters_takes_none() -> None:
    def function() -> str:
        return "ran"

    task = make_app().task(function)
    assert task.message().payload() == b'{"task":"function","args":{}}'
    assert round_trip(task) == "ran"
    assert refusal(task, 1) == (None, "too many positional arguments")


def test_handlers_of_hooks_that_raise_anything_are_refused() -> None:
    class Picky(msgspec.Struct):
        number: int

        def __post_init__(self) -> None:
            if self.number > 1:
                raise KeyError(self.number)

    with pytest.raises(DecodeError, match="2") as refused:
        coder(taking(Picky)).decode(b'{"value":{"number":2}}')
    assert isinstance(refused.value.__cause__, KeyError)


def test_the_checks_hold_for_functions_too_many_to_list() -> None:
    names = [f"a{at}" for at in range(200)]
    scope: dict[str, Callable[..., Any]] = {}
    exec(f"def wide({', '.join(names)}): return sum([{', '.join(names)}])", scope)
    assert round_trip(make_app().task(scope["wide"]), *range(200)) == sum(range(200))
