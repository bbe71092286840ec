"""Values pass between the nodes of a workflow as they do in a direct enqueue."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from echomq import Context, EchoMQ, Fail, Task
from echomq.errors import InvalidArgumentsError, ValidationError
from echomq.testing import memory_app
from echomq.workflows import NodeFailure, chain, group

NOON = datetime(2030, 1, 31, 12, tzinfo=UTC)


class Color(Enum):
    RED = 1


@dataclass(frozen=True)
class Invoice:
    due: datetime
    lines: dict[int, bytes]
    color: Color = Color.RED


@dataclass(frozen=True)
class Registered:
    day: date


class Point(NamedTuple):
    x: int
    day: date


class Compact(msgspec.Struct, array_like=True, tag=True):
    days: set[date]


class Customer(pydantic.BaseModel):
    since: datetime


class Pair:
    """A task that returns a value and one that records its argument, with the given annotations."""

    def __init__(self, value: object, returns: Any, takes: Any, encoding: Literal["json", "msgpack"] = "json") -> None:
        self.app = app = EchoMQ("valkey://nowhere.invalid:1", task_defaults={"encoding": encoding, "max_attempts": 1})
        self.received: list[object] = []
        app.register_type(Registered)

        def produce() -> object:
            return value

        def consume(item: object) -> None:
            self.received.append(item)

        def consume_all(items: list[object]) -> None:
            self.received += items

        produce.__annotations__["return"] = returns
        consume.__annotations__["item"] = takes
        consume_all.__annotations__["items"] = list[takes]
        tasks: list[Task[..., Any]] = [app.task(function) for function in (produce, consume, consume_all)]
        self.produce, self.consume, self.consume_all = tasks


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("value", "returns", "takes"),
    [
        ({2030: "a"}, dict[int, str], dict),
        ([(1, 2)], list[tuple[int, int]], list),
        ({"a": {1}, "b": frozenset({2})}, dict[str, set[int] | frozenset[int]], dict[str, Any]),
        (b"\xff", bytes, object),
        ({NOON.date(): [timedelta(1)]}, dict[date, list[timedelta]], dict),
        (NOON.astimezone(ZoneInfo("Asia/Tokyo")), datetime, Any),
        ((UUID(int=7), Decimal("1.10"), NOON), tuple[UUID, Decimal, datetime], tuple),
        ((1, 2), tuple[int, int], list[int]),
        (Invoice(NOON, {1: b"\xff"}), Invoice, Invoice),
        (Point(1, NOON.date()), Point, Point),
        (Compact({NOON.date()}), Compact, Compact),
        ({Color.RED: Customer(since=NOON)}, dict[Color, Customer], dict[Color, Customer]),
        ([Registered(NOON.date())], list[Registered], list),
    ],
)
def test_every_route_delivers_the_same_value(
    value: object, returns: Any, takes: Any, encoding: Literal["json", "msgpack"]
) -> None:
    pair = Pair(value, returns, takes, encoding)
    produce, consume = pair.produce, pair.consume

    @pair.app.task
    def parent(ctx: Context) -> None:
        pair.consume_all.enqueue(
            [ctx.wait_for("children", produce.node()), *ctx.wait_for("group", group(produce.node()))]
        )

    with memory_app(pair.app) as test:
        consume.enqueue(value)
        test.drain()
        chain(produce.node(), consume.node()).enqueue()
        consume.node(item=produce.node()).enqueue()
        chain(group(produce.node(), produce.node()), pair.consume_all.node()).enqueue()
        parent.enqueue()
        handle = produce.node().enqueue()
        test.drain()
        assert handle.result() == value
    direct, *others = map(repr, pair.received)
    assert others == [direct] * 6


@pytest.mark.parametrize(
    ("value", "returns", "takes"),
    [
        ([Invoice(NOON, {})], list[Invoice], list),
        ({"a": Color.RED}, dict[str, Color], dict[str, Any]),
        (Customer(since=NOON), Customer, object),
    ],
)
def test_class_that_needs_an_annotation_is_rejected_on_both_routes(value: object, returns: Any, takes: Any) -> None:
    pair = Pair(value, returns, takes)
    with pytest.raises(InvalidArgumentsError):
        pair.consume.message(value)
    with pytest.raises(ValidationError, match="Invalid workflow"):
        chain(pair.produce.node(), pair.consume.node())


def test_result_without_a_tagged_form_is_still_stored() -> None:
    pair = Pair(msgspec.Raw(b"[1]"), msgspec.Raw, msgspec.Raw)
    with memory_app(pair.app) as test:
        chain(pair.produce.node(), pair.consume.node()).enqueue()
        test.drain()
    assert pair.received == [msgspec.Raw(b"[1]")]


def test_error_callback_receives_results_unchanged() -> None:
    pair = Pair({2030: (1,)}, dict[int, tuple[int]], dict)

    @pair.app.task
    def refuse() -> None:
        raise Fail("no")

    @pair.app.task
    def report(failure: NodeFailure, table: dict) -> None:  # type: ignore[type-arg]
        pair.received += [failure.task, table]

    with memory_app(pair.app) as test:
        refuse.node().on_error(report.node(table=pair.produce.node())).enqueue()
        test.drain()
    assert pair.received == [refuse.name, {2030: (1,)}]
