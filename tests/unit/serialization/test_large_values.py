"""Many rows or models are handled a column at a time, and one odd part among them is still noticed."""

import enum
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from itertools import count
from typing import Any, Literal, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from django.utils.datastructures import MultiValueDict

from echomq.serialization.codecs import Encoding, InvalidValueError, UnknownNameError
from echomq.serialization.durable import self_describing_codec
from echomq.serialization.tags import TypeRegistry, tagged
from echomq.serialization.values import ValueCodec

ROWS = 20
ID = UUID(int=1)
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
all_encodings = pytest.mark.parametrize("encoding", ["json", "msgpack"])


class Plan(enum.StrEnum):
    GOLD = "gold"


def send(hint: Any, value: object, encoding: Encoding = "json", types: TypeRegistry | None = None) -> Any:
    codec = ValueCodec(hint, encoding, types or TypeRegistry())
    return codec.decode(codec.encode(value))


def refusal(hint: Any, value: object, encoding: Encoding = "json") -> InvalidValueError:
    with pytest.raises(InvalidValueError) as exc_info:
        ValueCodec(hint, encoding, TypeRegistry()).encode(value)
    return exc_info.value


@all_encodings
@pytest.mark.parametrize("make_row", [lambda item: {"id": 1, "item": item}, lambda item: (1, item), lambda item: item])
@pytest.mark.parametrize(
    ("usual", "odd"),
    [
        (0.5, math.nan),
        (None, -math.inf),
        (0.0, -0.0),
        (1, True),
        (1, 1.0),
        ([1], (1,)),
        ("a", b"a"),
        (str(ID), ID),
        (ID, None),
        (Decimal("1.10"), Decimal("NaN")),
        (NOON, NOON.astimezone(ZoneInfo("UTC"))),
        (NOON, datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
        ({"1": 0}, {1: 0}),
        ({"a": 1, "b": ID}, {"b": ID, "a": 1}),
        ({"a": ID}, {"b": ID}),
        ({"a": 1, "value": "x"}, tagged("uuid", "x")),
        (tagged("uuid", str(ID)), tagged("uuid", str(ID))),
    ],
    ids=repr,
)
def test_odd_last_row_arrives_unchanged(
    encoding: Encoding, make_row: Callable[[object], object], usual: object, odd: object
) -> None:
    rows = [make_row(item) for item in [*[usual] * ROWS, odd]]
    sent = repr(rows)

    assert repr(send(list[Any], rows, encoding)) == sent
    assert repr(rows) == sent


def test_ordered_dict_among_rows_keeps_its_order() -> None:
    last = OrderedDict(a=1, b=2)
    last.move_to_end("a")
    assert list(send(Any, [*[{"a": 1, "b": 2}] * ROWS, last])[-1]) == ["b", "a"]


def test_enum_key_among_equal_strings_keeps_its_class() -> None:
    types = TypeRegistry()
    types.add(Plan)
    rows = [*[{"gold": 1}] * ROWS, {Plan.GOLD: 1}]
    for codec in (ValueCodec(Any, "json", types), self_describing_codec(TypeRegistry())):
        assert repr(codec.decode(codec.encode(rows, with_tags=True))) == repr(rows)


@all_encodings
@pytest.mark.parametrize("odd", [object(), MultiValueDict({"a": ["1"]}), range(2)], ids=type)
def test_refusal_names_the_row(encoding: Encoding, odd: object) -> None:
    rows = [{"id": ID, "more": {"pair": (1, item)}} for item in [*[{"a": ["1"]}] * ROWS, odd]]
    assert refusal(Any, rows, encoding).path == f"[{ROWS}]['more']['pair'][1]"


class Score(TypedDict):
    score: float


@pytest.mark.parametrize(
    ("hint", "usual", "odd"),
    [
        (list[int], 1, True),
        (list[int], 1, 1.0),
        (list[int], 1, -(10**4299)),  # It can be written, but is too long to be read.
        (list[float], 1.0, 2**53 + 1),
        (list[dict[str, Any]], {}, []),
        (list[Score], {"score": 1.0}, {"score": 1.0, "dropped": 1}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_plain_rows_are_validated(hint: Any, usual: object, odd: object) -> None:
    refusal(hint, [*[usual] * ROWS, odd])


def test_invalid_tag_names_the_row() -> None:
    rows = [{"id": tagged("uuid", text)} for text in [*[str(ID)] * ROWS, "?"]]
    codec = ValueCodec(Any, "json", TypeRegistry())
    with pytest.raises(InvalidValueError) as exc_info:
        codec.decode(msgspec.json.encode(rows))

    assert exc_info.value.path == f"[{ROWS}]['id']"
    assert codec.decode(msgspec.json.encode([tagged("uuid", ID.urn)] * ROWS)) == [ID] * ROWS


def test_generators_among_rows_are_consumed_once() -> None:
    rows = [*[[1]] * ROWS, iter([ID])]
    assert send(Iterable[Iterable[Any]], iter(rows)) == [*[[1]] * ROWS, [ID]]


def test_rows_that_contain_their_list_are_refused() -> None:
    rows: list[object] = []
    rows.extend([rows] for _ in range(1000))
    assert "contains itself" in refusal(Any, rows).reason


def test_hundred_levels_of_tagged_values_arrive() -> None:
    value: object = ID
    for _ in range(100):
        value = (value,)
    assert send(Any, value) == value


@dataclass
class Visit:
    at: datetime


@all_encodings
def test_zone_of_one_record_is_kept(encoding: Encoding) -> None:
    visits = [*[Visit(NOON)] * ROWS, Visit(NOON.astimezone(ZoneInfo("Asia/Tokyo")))]
    assert repr(send(list[Visit], visits, encoding)) == repr(visits)


class Line(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    kind: Literal["line"] = "line"


class Order(pydantic.BaseModel):
    number: int
    notes: list[str] = []
    lines: tuple[Line, ...] = ()
    at: datetime | None = None
    details: Any = None
    _token: str = ""


class RushOrder(Order):
    pass


def edited(edit: Callable[[Order], object]) -> Order:
    edit(order := Order(number=1))
    return order


def describe(orders: Iterable[pydantic.BaseModel]) -> list[object]:
    return [(repr(order), repr(order.model_dump(exclude_unset=True))) for order in orders]


@all_encodings
@pytest.mark.parametrize(
    "odd",
    [
        Order(number=1, at=None),
        Order(number=1, lines=(Line(), Line(id=ID))),
        Order(number=1, at=NOON.astimezone(ZoneInfo("UTC"))),
        Order(number=1, details=(1, 2)),
        Order(number=1, details=math.nan),
        Order(number=1, details=tagged("unchecked", 1)),
        edited(lambda order: order.notes.append("added later")),
        edited(lambda order: order.model_fields_set.clear()),
    ],
    ids=["set to default", "factory", "zone", "tuple", "nan", "tag", "edited default", "required but unset"],
)
def test_odd_last_model_arrives_unchanged(encoding: Encoding, odd: Order) -> None:
    orders = [*(Order(number=number) for number in range(ROWS)), odd]
    sent = describe(orders)

    assert describe(send(list[Order] | None, orders, encoding)) == sent
    assert (
        describe(send(dict[str, Order], dict(zip(map(str, count()), orders, strict=False)), encoding).values()) == sent
    )
    assert describe(orders) == sent


@pytest.mark.parametrize(
    "odd",
    [RushOrder(number=1), edited(lambda order: setattr(order, "_token", "abc")), {"number": 1}, None],
    ids=type,
)
def test_refusal_names_the_model(odd: object) -> None:
    assert refusal(list[Order], [*[Order(number=1)] * ROWS, odd]).path.startswith(f"[{ROWS}]")


def test_invalid_stored_model_is_named() -> None:
    with pytest.raises(UnknownNameError) as exc_info:
        ValueCodec(list[Order], "json", TypeRegistry()).decode(b'[{"number":1},{}]')
    assert exc_info.value.path == "[1]"


def test_unset_field_is_stored_although_its_factory_repeats_itself() -> None:
    today = [1]

    class Report(pydantic.BaseModel):
        day: int = pydantic.Field(default_factory=lambda: today[0])

    codec = ValueCodec(list[Report], "json", TypeRegistry())
    encoded = codec.encode([Report() for _ in range(ROWS)])
    today[0] = 2

    assert {(report.day, *report.model_fields_set) for report in codec.decode(encoded)} == {(1,)}


def test_models_get_the_fields_that_were_sent() -> None:
    class Counted(pydantic.BaseModel):
        loads: int

        def model_post_init(self, _: object) -> None:
            self.loads += 1

    assert [model.loads for model in send(list[Counted], [Counted(loads=0)] * ROWS)] == [1] * ROWS


def test_overridden_methods_of_a_model_are_used() -> None:
    class Wrapped(pydantic.BaseModel):
        number: int

        def model_dump(self, **options: Any) -> dict[str, Any]:
            return {**super().model_dump(**options), "version": 2}

    codec = ValueCodec(list[Wrapped], "json", TypeRegistry())
    assert codec.encode([Wrapped(number=1)]) == b'[{"number":1,"version":2}]'


class Meeting(pydantic.BaseModel, frozen=True):
    at: datetime


BERLIN_MEETING = Meeting(at=NOON.astimezone(ZoneInfo("Europe/Berlin")))


@all_encodings
def test_model_in_a_set_keeps_its_time_zone(encoding: Encoding) -> None:
    assert repr(send(set[Meeting], {BERLIN_MEETING}, encoding)) == repr({BERLIN_MEETING})


@all_encodings
def test_model_that_an_encoder_returns_keeps_its_time_zone(encoding: Encoding) -> None:
    @dataclass
    class Calendar:
        meeting: Meeting

    types = TypeRegistry()
    types.add(Calendar, encode=lambda calendar: calendar.meeting, decode=lambda fields: Calendar(Meeting(**fields)))
    value = (Meeting(at=NOON), Calendar(BERLIN_MEETING))
    assert repr(send(tuple[Meeting, Calendar], value, encoding, types)[1]) == repr(value[1])
