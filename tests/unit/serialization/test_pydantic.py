"""Pydantic models as arguments and results."""

import subprocess
import sys
from datetime import UTC, datetime
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest

from echomq import JobId
from echomq.errors import DecodeError, InvalidArgumentsError
from echomq.serialization.codecs import Encoding
from echomq.serialization.hints import UnsupportedHintError, check_hint
from echomq.serialization.tags import TypeRegistry
from echomq.tasks import Task
from tests.unit.engine.tasks.helpers import JOB_ID, make_app, round_trip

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


def echo_task(hint: Any, encoding: Encoding = "json") -> Task[..., Any]:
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
        (Page[Any], Page[Any](items=[(1, 2), {"a": (3,)}])),
    ],
)
def test_model_round_trips(encoding: Encoding, hint: Any, value: Any) -> None:
    assert round_trip(echo_task(hint, encoding), value) == value


def test_model_uses_its_own_serializer_and_aliases() -> None:
    assert echo_task(Page[int]).message(Page[int](items=[1])).arguments == b'{"value":{"items":[1]}}'
    assert b'"eMail":"ada@example.org"' in echo_task(User).message(USER).arguments


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (
            b'{"value":{"name":1,"born":"1815-12-10T00:00:00Z"}}',
            "invalid User (name: Input should be a valid string)",
        ),
        (b'{"value":{"name":"Ada"}}', "invalid User (born: Field required)"),
        (b'{"value":[]}', "invalid User (model: "),
    ],
)
def test_validation_error_names_the_field(arguments: bytes, expected: str) -> None:
    with pytest.raises(DecodeError) as exc_info:
        echo_task(User).definition.schema.arguments("json").decode(arguments)
    assert expected in exc_info.value.reason
    assert exc_info.value.parameter == "value"


def test_rejects_value_of_another_type() -> None:
    for value in ({"name": "Ada"}, 5, None, Page[int](items=[])):
        with pytest.raises(InvalidArgumentsError) as exc_info:
            echo_task(User).message(value)
        assert exc_info.value.parameter == "value"


def test_rejects_model_that_loses_data() -> None:
    class Lossy(pydantic.BaseModel):
        kept: int
        left_out: int = pydantic.Field(default=0, exclude=True)

    with pytest.raises(InvalidArgumentsError, match="int changes when serialized"):
        echo_task(Lossy).message(Lossy(kept=1, left_out=2))


class Patch(pydantic.BaseModel):
    name: str
    email: str | None = None


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


class Event(pydantic.BaseModel):
    id: UUID = pydantic.Field(default_factory=uuid4)
    notes: list[str] = []
    patches: dict[int, list[Patch]] = pydantic.Field(default_factory=dict)
    pet: Annotated[Cat | Dog, pydantic.Field(discriminator="kind")] | None = None
    parent: "Event | None" = None
    score: float = 0
    data: dict[str, Any] = {}
    link: pydantic.AnyUrl | None = None


class Loose(pydantic.BaseModel, extra="allow"):
    pass


class OneWayAliases(pydantic.BaseModel):
    written: int = pydantic.Field(default=0, serialization_alias="Written")
    read: int = pydantic.Field(validation_alias="Read")


class Booking(pydantic.BaseModel):
    start: datetime
    job_id: JobId | None = None


def with_mutated_default() -> Event:
    event = Event()
    event.notes.append("added later")
    return event


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    "model",
    [
        Patch(name="a"),
        Patch(name="a", email=None),
        Event(),
        Event(parent=Event(), patches={1: [Patch(name="a")]}),
        Event(pet=Dog()),
        with_mutated_default(),
        OneWayAliases.model_validate({"written": 1, "Read": 2}),
        Booking(start=datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), job_id=JOB_ID),
        Event(score=float("inf"), link=pydantic.AnyUrl("https://example.org/")),
        Event(data={"id": UUID(int=1), "pair": (1, b"\xff"), "$echomq": "set"}),
        Loose.model_validate({"day": datetime(2030, 1, 1, tzinfo=UTC)}),
        pydantic.RootModel[list[Patch]]([Patch(name="a")]),
    ],
    ids=lambda model: type(model).__name__,
)
def test_model_keeps_its_values_and_unset_fields(encoding: Encoding, model: pydantic.BaseModel) -> None:
    task = echo_task(type(model), encoding)
    results = task.definition.schema.results
    unchanged = model.model_dump(exclude_unset=True)

    for copy in (round_trip(task, model), results.decode(results.encode(model))):
        assert repr(copy) == repr(model)
        assert copy.model_dump(exclude_unset=True) == model.model_dump(exclude_unset=True) == unchanged


def test_job_id_is_a_validated_string_in_json() -> None:
    adapter = pydantic.TypeAdapter(JobId)
    assert adapter.dump_python(JOB_ID, mode="json") == str(JOB_ID)
    assert type(adapter.validate_python(str(JOB_ID))) is JobId
    assert adapter.json_schema() == {"type": "string"}
    with pytest.raises(pydantic.ValidationError):
        adapter.validate_python("order-7")


def test_unset_fields_are_not_stored() -> None:
    assert echo_task(Patch).message(Patch(name="a")).arguments == b'{"value":{"name":"a"}}'


def test_rejects_model_with_state_that_would_be_lost() -> None:
    class Login(pydantic.BaseModel):
        password: pydantic.SecretStr | None = None
        _token: str = ""

    class Admin(Patch):
        level: int

    private = Login()
    private._token = "abc"
    for hint, model, path in [
        (Login, Login(password=pydantic.SecretStr("abc")), "$.value.password"),
        (Login, private, "$.value._token"),
        (Patch, Admin(name="a", level=1), "$.value"),
        (Any, [Patch(name="a")], "$.value[0]"),
    ]:
        with pytest.raises(InvalidArgumentsError) as exc_info:
            echo_task(hint).message(model)
        assert exc_info.value.reason.endswith(f"at `{path}`")


@pytest.mark.parametrize("value", [USER, 5, Patch(name="a"), None])
def test_union_of_models_and_other_types(value: Any) -> None:
    assert round_trip(echo_task(User | Patch | int | None), value) == value


def test_model_as_result() -> None:
    results = echo_task(User).definition.schema.results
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
def test_rejects_constraint_outside_a_model(hint: Any) -> None:
    with pytest.raises(UnsupportedHintError, match=r"would not be enforced\. Use `msgspec\.Meta`"):
        check_hint("value", hint, TypeRegistry())


def test_accepts_descriptive_field_metadata() -> None:
    check_hint("value", Annotated[int, pydantic.Field(description="how many")], TypeRegistry())
    check_hint("value", Annotated[User, pydantic.Field(title="who")], TypeRegistry())


@pytest.mark.slow
def test_pydantic_is_not_imported_by_tasks_without_models() -> None:
    program = """
import sys
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.decorator import TaskDecorator
@TaskDecorator(MutableTaskRegistry(), None)
def welcome(user_id: int) -> None: ...
welcome.message(1).payload()
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
