"""pydantic models in arguments and results, where a program has them."""

import subprocess
import sys
from datetime import UTC, datetime
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest

from echomq.errors import DecodeError, InvalidArgumentsError, InvalidTaskError
from echomq.tasks import Task
from echomq.tasks.serialization.codecs import Encoding
from echomq.tasks.serialization.hints import UnsupportedHintError, check_hint
from tests.unit.tasks.helpers import make_app, round_trip

T = TypeVar("T")


class User(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)

    name: str
    born: datetime
    tags: set[str] = set()
    mail: str | None = pydantic.Field(default=None, alias="eMail")


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


USER = User(name="Ada", born=datetime(1815, 12, 10, tzinfo=UTC), tags={"a", "b"}, eMail="ada@example.org")


def taking(hint: Any, encoding: Encoding = "json") -> Task[..., Any]:
    def function(value: Any) -> Any:
        return value

    function.__annotations__.update(value=hint, **{"return": hint})
    task: Task[..., Any] = make_app().task(encoding=encoding)(function)
    return task


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (User, USER),
        (list[User], [USER, USER]),
        (dict[str, User | None], {"a": USER, "b": None}),
        (Page[int], Page[int](items=[1, 2])),
        (Page[User], Page[User](items=[USER])),
    ],
)
def test_a_model_arrives_as_it_was_given(encoding: Encoding, hint: Any, value: Any) -> None:
    assert round_trip(taking(hint, encoding), value) == value


def test_a_model_is_written_by_its_own_rules() -> None:
    assert taking(Page[int]).message(Page[int](items=[1])).arguments == b'{"value":{"items":[1]}}'
    assert b'"eMail":"ada@example.org"' in taking(User).message(USER).arguments


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (
            b'{"value":{"name":1,"born":"1815-12-10T00:00:00Z"}}',
            "User refuses it (name: Input should be a valid string)",
        ),
        (b'{"value":{"name":"Ada"}}', "User refuses it (born: Field required)"),
        (b'{"value":[]}', "User refuses it (as a whole: "),
    ],
)
def test_what_a_model_refuses_is_named(arguments: bytes, sentence: str) -> None:
    with pytest.raises(DecodeError) as refused:
        taking(User).definition.schema.arguments("json").decode(arguments)
    assert sentence in refused.value.reason
    assert refused.value.parameter == "value"


def test_another_value_than_the_model_is_refused() -> None:
    for value in ({"name": "Ada"}, 5, None, Page[int](items=[])):
        with pytest.raises(InvalidArgumentsError) as refused:
            taking(User).message(value)
        assert refused.value.parameter == "value"


def test_a_model_that_does_not_read_what_it_writes_is_refused_at_the_call() -> None:
    class Lossy(pydantic.BaseModel):
        kept: int
        left_out: int = pydantic.Field(default=0, exclude=True)

    with pytest.raises(InvalidArgumentsError, match=r"a int arrives changed|an int arrives changed"):
        taking(Lossy).message(Lossy(kept=1, left_out=2))


def test_a_model_beside_other_types_is_refused_where_it_is_declared() -> None:
    with pytest.raises(InvalidTaskError, match="its parameter 'value' has the hint"):
        taking(User | int)


def test_a_result_may_be_a_model() -> None:
    results = taking(User).definition.schema.results
    assert results.decode(results.encode(USER)) == USER


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[int, pydantic.Field(gt=0)],
        list[Annotated[str, pydantic.Field(max_length=3)]],
        pydantic.PositiveInt | None,
        Annotated[str, pydantic.StringConstraints(min_length=1)],
        Annotated[int, pydantic.AfterValidator(abs)],
        pydantic.conint(gt=3),
    ],
    ids=str,
)
def test_a_rule_that_only_pydantic_keeps_is_refused_in_a_hint(hint: Any) -> None:
    with pytest.raises(
        UnsupportedHintError, match=r"nobody would keep the rule .* write it as `msgspec\.Meta`, or take a"
    ):
        check_hint("value", hint)


def test_what_pydantic_only_tells_about_a_value_is_no_rule() -> None:
    check_hint("value", Annotated[int, pydantic.Field(description="how many")])
    check_hint("value", Annotated[User, pydantic.Field(title="who")])


def test_pydantic_is_not_imported_by_tasks_without_models() -> None:
    program = """
import sys
from echomq.tasks import TaskRegistry, TaskDecorator
@TaskDecorator(TaskRegistry(), None)
def welcome(user_id: int) -> None: ...
welcome.message(1).payload()
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
