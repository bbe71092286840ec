"""Ordinary and registered values arrive unchanged in arguments and results, whether or not they are annotated."""

import enum
import io
import itertools
import math
import sys
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from django.db.models import IntegerChoices, TextChoices
from django.utils.datastructures import MultiValueDict
from django.utils.functional import SimpleLazyObject, lazystr
from django.utils.safestring import SafeString
from hypothesis import given
from hypothesis import strategies as st

from echomq import EchoMQ, JobId
from echomq.app import state_of
from echomq.errors import DecodeError, InvalidArgumentsError, InvalidOptionError, InvalidResultError, InvalidTaskError
from echomq.serialization.codecs import Encoding
from echomq.tasks import Task
from tests.unit.engine.tasks.helpers import JOB_ID, round_trip

BERLIN = ZoneInfo("Europe/Berlin")
ID = UUID(int=1)
all_encodings = pytest.mark.parametrize("encoding", ["json", "msgpack"])


def echo_task(hint: Any, encoding: Encoding = "json", app: EchoMQ | None = None) -> Task[..., Any]:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {} if hint is Any else {"value": hint, "return": hint}
    task: Task[..., Any] = (app or EchoMQ()).task(name="echo", encoding=encoding)(function)
    return task


def as_result(task: Task[..., Any], value: object) -> Any:
    results = task.definition.schema.results
    return results.decode(results.encode(value))


def assert_arrives_as(task: Task[..., Any], value: object, expected: object) -> None:
    """Compare representations, which unlike `==` show types, time zones and NaN."""
    assert repr(round_trip(task, value)) == repr(expected)
    assert repr(as_result(task, value)) == repr(expected)


ORDINARY: list[tuple[Any, object]] = [
    (UUID, ID),
    (datetime, datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC)),
    (datetime, datetime(2030, 1, 2, 3)),  # noqa: DTZ001
    (datetime, datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=-5)))),
    (datetime, datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)),
    (datetime, datetime(2024, 3, 31, 2, 30, tzinfo=BERLIN)),  # skipped by daylight saving time
    (datetime, datetime(1890, 1, 1, tzinfo=BERLIN)),  # an offset with seconds
    (date, date(2030, 1, 2)),
    (list[time], [time(12, 30), time(12, tzinfo=BERLIN)]),
    (timedelta, timedelta(days=-1, microseconds=5)),
    (Decimal, Decimal("1.10")),
    (bytes, b"\xff\x00"),
    (set[int], {1}),
    (frozenset[tuple[int, UUID]], frozenset({(1, ID)})),
    (tuple[int, tuple[str, ...]], (1, ("a",))),
    (dict[int, str], {2030: "a"}),
    (dict[tuple[int, int], date], {(1, 2): date(2030, 1, 2)}),
    (dict[bool | None, int], {True: 1, None: 2}),
    (list[float], [math.nan, math.inf, -math.inf, 0.5]),
    (float | None, math.nan),
    (Path, Path("a/b")),
    (JobId, JOB_ID),
    (dict[str, Any], {"mean": math.nan, "by_year": {2030: 1}, "raw": b"abc"}),
    (dict[str, str], {"$echomq": "uuid", "value": str(ID)}),
    (str, '{"$echomq": "set"}'),
    (list[str | UUID | Path], [str(ID), ID, Path("a"), "a"]),
    (list[date | datetime], [date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC)]),
    (list[list[int] | set[int]], [[1], {1}]),
]


@all_encodings
@pytest.mark.parametrize(("hint", "value"), ORDINARY, ids=[repr(value)[:40] for _, value in ORDINARY])
def test_ordinary_value_arrives_unchanged(encoding: Encoding, hint: Any, value: object) -> None:
    untyped = echo_task(Any, encoding)
    typed = echo_task(hint, encoding)
    assert_arrives_as(untyped, value, value)
    assert_arrives_as(typed, value, value)

    codec = typed.definition.schema.arguments(encoding)
    assert repr(codec.to_call_args(codec.decode(untyped.message(value).arguments), {})[1]) == repr({"value": value})


HASHABLE = st.none() | st.integers(-(2**63), 2**63) | st.uuids() | st.dates() | st.sampled_from(["$echomq", "value"])
LEAVES = HASHABLE | st.floats() | st.binary(max_size=5) | st.timedeltas() | st.booleans()


@pytest.mark.slow
@all_encodings
@given(
    st.recursive(
        LEAVES | st.sets(HASHABLE, max_size=1),
        lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(HASHABLE, inner),
        max_leaves=8,
    )
)
def test_nested_untyped_values_keep_their_types(encoding: Encoding, value: object) -> None:
    assert_arrives_as(echo_task(Any, encoding), value, value)


def test_plain_json_has_no_tags_and_other_values_use_the_documented_form() -> None:
    task = echo_task(Any)
    assert task.message({"a": [1, 2.5, None, "$x"]}).arguments == b'{"value":{"a":[1,2.5,null,"$x"]}}'
    assert task.message([Decimal(1)]).arguments == b'{"value":[{"$echomq":"decimal","value":"1"}]}'
    assert echo_task(Decimal).message(Decimal(1)).arguments == b'{"value":"1"}'


class Plan(TextChoices):
    GOLD = "gold"


class Level(IntegerChoices):
    HIGH = 2


@all_encodings
@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (SafeString("<b>"), "<b>"),
        (lazystr("hello"), "hello"),
        (Plan.GOLD, "gold"),
        (Level.HIGH, 2),
        (np.mean([1, 2]), 1.5),
        (np.float32(0.5), 0.5),
        (np.float32("nan"), math.nan),
        (np.int64(3), 3),
        (np.str_("a"), "a"),
        (np.True_, True),
        (OrderedDict(a=SafeString("b")), {"a": "b"}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_subclass_arrives_as_its_base_type(encoding: Encoding, value: object, expected: object) -> None:
    assert_arrives_as(echo_task(type(expected), encoding), value, expected)
    assert_arrives_as(echo_task(Any, encoding), {"nested": [value]}, {"nested": [expected]})


@dataclass
class Measurement:
    name: str
    value: float | None = field(compare=False)


@attrs.define
class Label:
    details: Any = attrs.field(eq=False)


@dataclass(eq=False)
class Entity:
    key: int
    details: Any

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.key == other.key

    def __hash__(self) -> int:
        return self.key


@all_encodings
@pytest.mark.parametrize("value", [Measurement("mean", math.nan), Label((1, ID)), Entity(1, {2: ID})], ids=repr)
def test_fields_that_equality_ignores_arrive_unchanged(encoding: Encoding, value: object) -> None:
    assert_arrives_as(echo_task(type(value), encoding), value, value)


def test_ordered_dict_keeps_its_order() -> None:
    value = OrderedDict(a=1, b=2)
    value.move_to_end("a")
    assert_arrives_as(echo_task(dict[str, int]), value, {"b": 2, "a": 1})


def test_annotation_restores_a_subclass() -> None:
    assert round_trip(echo_task(Plan), Plan.GOLD) is Plan.GOLD
    assert type(round_trip(echo_task(SafeString), SafeString("<b>"))) is SafeString


@dataclass(frozen=True)
class Point:
    x: float


class Renamed(msgspec.Struct, rename="camel", tag=True):
    first_name: str
    extra: Any = None


class Packed(msgspec.Struct, array_like=True, tag=True):
    score: float


@attrs.define
class Slotted:
    score: float


class Pair(NamedTuple):
    left: float
    right: Any


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Point, Point(math.inf)),
        (set[Point], {Point(math.inf)}),
        (Renamed | None, Renamed("a", (ID,))),
        (Packed, Packed(math.inf)),
        (Slotted, Slotted(math.inf)),
        (Pair, Pair(math.inf, {1})),
        (list[Point | Slotted], [Slotted(1.0), Point(1.0)]),
    ],
)
def test_record_can_contain_tagged_values(hint: Any, value: object) -> None:
    assert_arrives_as(echo_task(hint), value, value)


@pytest.mark.parametrize("hint", [Iterable[int], Sequence[int], Collection[int] | None, list[int]], ids=str)
def test_collection_parameter_accepts_any_iterable(hint: Any) -> None:
    task = echo_task(hint)
    for value in ((n for n in (0, 1)), range(2), {0: 5, 1: 6}.keys(), map(abs, (0, -1)), (0, 1), np.arange(2)):
        assert repr(round_trip(task, value)) == "[0, 1]"
    assert as_result(task, iter([0, 1])) == [0, 1]


def test_nested_iterables_and_mapping_views_are_collected() -> None:
    task = echo_task(Mapping[str, list[Iterable[int]]])
    assert round_trip(task, MappingProxyType({"a": [range(2), {3}]})) == {"a": [[0, 1], [3]]}
    assert round_trip(echo_task(set[str]), {"a": 1}.keys()) == {"a"}


class Color(enum.Enum):
    RED = "red"


@all_encodings
@pytest.mark.parametrize(
    ("hint", "value", "path", "fix"),
    [
        (Any, {"at": [Point(1)]}, "['at'][0]", "Annotate it as `Point`, or call `app.register_type(Point)`"),
        (Any, [Color.RED], "[0]", "Annotate it as `Color`"),
        (Any, [Pair(1, 2)], "[0]", "Annotate it as `Pair`"),
        (Any, {"form": MultiValueDict({"a": ["1"]})}, "['form']", "dict(value.items())"),
        (Any, [range(2)], "[0]", "list(value)"),
        (Any, [np.arange(2)], "[0]", "value.tolist()"),
        (Any, [SimpleLazyObject(object)], "[0]", "primary key"),
        (Renamed, Renamed("a", complex(1)), ".extra", "app.register_type"),
        (list[Iterable[str]], [io.StringIO("line")], "[0]", "Use its contents"),
        (list[Iterable[str]], ["text"], "[0]", "Expected `array`"),
        (list[float], [Decimal("0.5")], "[0]", "Decimal would be decoded as float"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_rejection_names_the_path_and_the_fix(encoding: Encoding, hint: Any, value: Any, path: str, fix: str) -> None:
    task = echo_task(hint, encoding)
    with pytest.raises(InvalidArgumentsError) as argument_error:
        task.message(value)
    with pytest.raises(InvalidResultError) as result_error:
        as_result(task, value)
    for error, root in ((argument_error.value, "$.value"), (result_error.value, "$")):
        assert f"`{root}{path}`" in error.reason
        assert fix in error.reason


def test_rejects_endless_generator() -> None:
    with pytest.raises(InvalidArgumentsError, match="yields more than"):
        echo_task(Iterable[int]).message(itertools.repeat(1))


@pytest.mark.parametrize(
    "value",
    [
        b'{"$echomq":"this","value":1}',
        b'{"$echomq":"this.s","value":1}',
        b'{"$echomq":["uuid"]}',
        b'{"$echomq":"uuid","value":1}',
        b'{"$echomq":"set","value":[[]]}',
        b'{"$echomq":"dict","value":[1]}',
        b'{"$echomq":"datetime","value":"2030-01-01T00:00:00+00:00[../../etc/passwd]"}',
    ],
)
def test_invalid_tag_is_rejected_without_importing_anything(value: bytes) -> None:
    with pytest.raises(DecodeError) as exc_info:
        echo_task(Any).definition.schema.arguments("json").decode(b'{"value":[%b]}' % value)
    assert exc_info.value.reason.endswith("at `$.value[0]`")
    assert "this" not in sys.modules


class Money:
    def __init__(self, amount: Decimal, currency: str) -> None:
        self.amount, self.currency = amount, currency

    def __repr__(self) -> str:
        return f"Money({self.amount!r}, {self.currency!r})"


@dataclass
class Invoice:
    total: Money


PRICE = Money(Decimal("9.90"), "EUR")


def register_money(app: EchoMQ) -> None:
    app.register_type(Money, encode=lambda money: (money.amount, money.currency), decode=lambda pair: Money(*pair))


@all_encodings
@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize(
    ("hint", "value"),
    [(Money, PRICE), (Any, {"a": [PRICE]}), (Invoice, Invoice(PRICE)), (list[Money | int | None], [PRICE, 1, None])],
)
def test_type_can_be_registered_before_or_after_the_task(
    encoding: Encoding, *, is_early: bool, hint: Any, value: object
) -> None:
    app = EchoMQ()
    if is_early:
        register_money(app)
    task = echo_task(hint, encoding, app)
    if not is_early:
        with pytest.raises((InvalidTaskError, InvalidArgumentsError), match="register_type"):
            task.message(value)
        register_money(app)
    state_of(app).registry.check()
    assert_arrives_as(task, value, value)


class Account(pydantic.BaseModel):
    name: str


@pytest.mark.parametrize("value", [Point(1.0), Color.RED, Plan.GOLD, Pair(1.0, ID), Account(name="a")], ids=repr)
def test_structured_type_can_be_registered_without_functions(value: object) -> None:
    for hint in (Any, list[type(value)]):  # type: ignore[misc]
        app = EchoMQ()
        assert app.register_type(type(value)) is type(value)
        assert_arrives_as(echo_task(hint, app=app), [value], [value])


@dataclass
class Reply:
    part: "Point | Reply"  # msgspec rejects a union of dataclasses.


def test_class_with_unsupported_fields_can_be_registered_with_functions() -> None:
    app = EchoMQ()
    app.register_type(Reply, encode=lambda reply: vars(reply.part), decode=lambda fields: Reply(Point(**fields)))
    assert_arrives_as(echo_task(Reply, app=app), Reply(Point(1.0)), Reply(Point(1.0)))


@pytest.mark.parametrize("is_registered", [False, True])
def test_class_with_unsupported_fields_is_refused_without_functions(*, is_registered: bool) -> None:
    app = EchoMQ()
    if is_registered:
        app.register_type(Reply)
    with pytest.raises(InvalidTaskError, match="encode="):
        echo_task(Reply, app=app).message(Reply(Point(1.0)))


def test_registration_replaces_the_default_form_of_a_task_in_use() -> None:
    app = EchoMQ()
    task = echo_task(Point, app=app)
    queued = task.message(Point(1.0)).arguments
    app.register_type(Point, encode=lambda point: point.x, decode=Point, name="point")

    assert task.message(Point(1.0)).arguments == b'{"value":{"$echomq":"point","value":1.0}}'
    assert round_trip(task, Point(1.0)) == Point(1.0)
    codec = task.definition.schema.arguments("json")
    assert codec.to_call_args(codec.decode(queued), {})[1] == {"value": Point(1.0)}


def test_jobs_queued_before_a_registration_still_decode() -> None:
    app = EchoMQ()
    app.register_type(Point, encode=lambda point: point.x, decode=Point)
    echo_task(Point, app=app)
    payload = echo_task(Point).message(Point(1.0)).payload()
    assert app.registry.decode(payload).to_call_args({})[1] == {"value": Point(1.0)}


def test_rejects_subclass_that_would_be_decoded_as_its_registered_base() -> None:
    class Debt(Money):
        pass

    app = EchoMQ()
    register_money(app)
    with pytest.raises(InvalidArgumentsError, match="Debt would be decoded as Money"):
        echo_task(Any, app=app).message(Debt(Decimal(1), "EUR"))


@pytest.mark.parametrize(
    ("cls", "options", "name"),
    [
        (Money, {"encode": str, "decode": str}, "cls"),
        (datetime, {"encode": str, "decode": str}, "cls"),
        (complex, {}, "encode"),
        (Point, {"encode": str}, "decode"),
        (Point, {"name": "Money"}, "name"),
        (Point, {"name": "uuid"}, "name"),
    ],
)
def test_rejects_invalid_registration(cls: type, options: dict[str, Any], name: str) -> None:
    app = EchoMQ()
    register_money(app)
    with pytest.raises(InvalidOptionError) as exc_info:
        app.register_type(cls, **options)
    assert exc_info.value.name == name
