"""A value keeps its class where an equal value of another class could take its place."""

import builtins
import enum
import sys
from collections.abc import Mapping
from dataclasses import make_dataclass
from datetime import datetime
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, Literal

import pydantic
import pytest

from echomq import EchoMQ
from echomq._utils.errors import SignatureMismatchError
from echomq.errors import InvalidArgumentsError
from echomq.serialization.codecs import Encoding
from echomq.serialization.durable import ResultOf, codec_for
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import decode_stored_arguments
from tests.unit.engine.tasks.helpers import round_trip
from tests.unit.engine.tasks.strategies import BERLIN, Color, Level, Metal, Plan, Point, UserId, is_identical
from tests.unit.serialization.test_values import all_encodings, as_result, echo_task

NOON = datetime(2030, 1, 1, 12, tzinfo=BERLIN)
needs_python_315 = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs the types of Python 3.15")


class Account(pydantic.BaseModel):
    plan: Plan | str
    extra: Any = None


def assert_arrives(hint: Any, value: object, encoding: Encoding, expected: object = None) -> None:
    """Check an argument, a result and a step."""
    task, step = echo_task(hint, encoding), codec_for(ResultOf(hint), TypeRegistry())
    expected = value if expected is None else expected
    for received in (round_trip(task, value), as_result(task, value), step.decode(step.encode(value))):
        assert is_identical(received, expected)
        assert repr(received) == repr(expected)


@all_encodings
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Plan | str, Plan.GOLD),
        (Plan | str, "gold"),
        (Literal["gold"] | Plan, Plan.GOLD),
        (list[Plan | Metal], [Metal.GOLD, Plan.GOLD] * 5),
        (list[int | Level | UserId], [1, Level.LOW, UserId(1)]),
        (dict[Plan | str, int], {Plan.GOLD: 1, "red": 2}),
        (set[Plan | str], {Plan.GOLD}),
        (list[str] | list[Plan], [Plan.GOLD]),
        (set[int] | frozenset[int], frozenset({1})),
        (list[PurePath | Path], [Path("a"), PurePath("a")]),
        (Any, PurePath("a")),
        (bytes | bytearray, bytearray(b"a")),
        (tuple[int, float] | Point, Point(1, 0.5)),
        (Account, Account(plan=Plan.GOLD)),
        (list[Account], [Account(plan="gold"), Account(plan=Plan.GOLD)]),
        (Literal[Color.RED], Color.RED),
        (list[Literal[Plan.GOLD, Level.LOW, "other"] | None], [Plan.GOLD, Level.LOW, "other", None]),
    ],
    ids=lambda each: repr(each)[-30:],
)
def test_value_keeps_its_class(hint: Any, value: object, encoding: Encoding) -> None:
    assert_arrives(hint, value, encoding)


@pytest.mark.parametrize(
    ("hint", "value"),
    [(list[Plan] | list[str], ["gold"]), (list[Decimal] | list[float], [0.5]), (Literal[Color.RED], Color.BLUE)],
)
def test_value_that_would_change_its_class_is_rejected(hint: Any, value: object) -> None:
    with pytest.raises(InvalidArgumentsError):
        echo_task(hint).message(value)


def test_reader_without_the_class_gets_the_plain_form() -> None:
    arguments = echo_task(Plan | str).message(Plan.GOLD).arguments

    assert arguments == b'{"value":{"$echomq":"unchecked","class":"Plan","value":"gold"}}'
    assert repr(echo_task(str).definition.schema.codec.decode(arguments)) == "echo(value='gold')"


@pytest.mark.parametrize(("hint", "value", "equal"), [(Plan | str, Plan.GOLD, "gold"), (Any, PurePath("a"), Path("a"))])
def test_class_does_not_change_a_unique_key(hint: Any, value: object, equal: object) -> None:
    task = echo_task(hint).options(unique=True)
    assert task.message(value).unique_key() == task.message(equal).unique_key()


@pytest.mark.parametrize("hint", [Plan | str, Literal[Plan.RED]])
def test_unknown_member_suggests_another_release(hint: Any) -> None:
    newer: Any = enum.StrEnum("Plan", ["platinum"])  # type: ignore[misc]
    with pytest.raises(SignatureMismatchError):
        echo_task(hint).definition.schema.codec.decode(echo_task(newer | str).message(newer.platinum).arguments)


@needs_python_315
@pytest.mark.sample(one_in=1)
@all_encodings
def test_frozendict_keeps_its_class_and_its_contents(encoding: Encoding) -> None:
    frozendict = vars(builtins)["frozendict"]
    times = frozendict(start=NOON)
    booking = make_dataclass("Booking", [("times", frozendict[str, datetime])])

    for hint in (Any, frozendict, frozendict[str, datetime], dict[str, datetime] | frozendict[str, datetime]):
        assert_arrives(hint, times, encoding)
    assert_arrives(Any, [frozendict({1: frozendict(a=(1,))}), {frozendict(a=1)}], encoding)
    assert_arrives(booking, booking(times), encoding)
    assert_arrives(Account, Account(plan="free", extra=times), encoding)
    assert_arrives(Mapping[str, datetime], times, encoding, dict(times))
    assert is_identical(
        decode_stored_arguments(echo_task(Any, encoding).message(times).arguments, encoding), {"value": dict(times)}
    )


@needs_python_315
@pytest.mark.sample(one_in=1)
def test_sentinel_stands_for_an_omitted_argument() -> None:
    missing = vars(builtins)["sentinel"]("MISSING")

    def function(limit: Any = missing) -> Any:
        return limit

    function.__annotations__["limit"] = int | missing
    task = EchoMQ().task(function)
    assert (round_trip(task), round_trip(task, 1)) == (missing, 1)
    for rejecting in (task, echo_task(Any)):
        with pytest.raises(InvalidArgumentsError):
            rejecting.message(missing)
