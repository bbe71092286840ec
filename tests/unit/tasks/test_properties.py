"""What must hold for any task, any arguments and any bytes."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.errors import DecodeError, InvalidArgumentsError, UnknownTaskError
from echomq.tasks import Context, TaskFunction, TaskRegistry
from echomq.tasks.serialization.codecs import Encoding
from tests.unit.tasks.helpers import FakeApp, make_app, round_trip
from tests.unit.tasks.strategies import ANYTHING, Case, cases, is_same

ENCODINGS: list[Encoding] = ["json", "msgpack"]
NAMES = ["user_id", "größe", "type_", "_private", "name", "self", "args", "task", "v", "lane"]
KINDS = ["positional_only", "usual", "rest", "keyword", "more"]
each_encoding = pytest.mark.parametrize("encoding", ENCODINGS)


def task_of(
    source: str, hints: dict[str, Any], encoding: Encoding, here: FakeApp | None = None
) -> TaskFunction[..., Any, ..., Any]:
    """Make a task from the source of its parameters; it returns what it was given, by name."""
    names = [name for name in hints if name != "ctx"]
    returned = ", ".join(f"{name!r}: {name}" for name in names)
    scope: dict[str, Any] = {"missing": "left out"}
    exec(f"def function({source}):\n    return {{{returned}}}", scope)
    function: Callable[..., Any] = scope["function"]
    function.__annotations__ = hints
    task: TaskFunction[..., Any, ..., Any] = (here or make_app()).task(encoding=encoding)(function)
    return task


def one_of(case: Case, encoding: Encoding, here: FakeApp | None = None) -> TaskFunction[..., Any, ..., Any]:
    return task_of("value", {"value": case.hint}, encoding, here)


@each_encoding
@given(data=st.data())
def test_what_fits_arrives_as_it_was_given(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding))
    value = data.draw(case.values)

    assert is_same(round_trip(one_of(case, encoding), value)["value"], value)


@each_encoding
@given(data=st.data())
def test_what_does_not_fit_is_refused_by_the_name_of_its_parameter(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding))
    misfit = data.draw(st.sampled_from(case.misfits))

    with pytest.raises(InvalidArgumentsError, match=r"`(\$\.)?value") as refused:
        one_of(case, encoding).message(misfit)
    assert refused.value.parameter == "value"


@each_encoding
@given(data=st.data())
def test_whatever_is_given_is_refused_or_arrives_unchanged(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding) | st.just(Case(Any, st.nothing(), ())))
    value = data.draw(ANYTHING)

    task = one_of(case, encoding)
    refusal: InvalidArgumentsError | None = None
    try:
        task.message(value)
    except InvalidArgumentsError as error:
        refusal = error

    if refusal is None:
        assert is_same(round_trip(task, value)["value"], value)
    else:
        assert refusal.parameter == "value"


@each_encoding
@given(data=st.data())
def test_many_are_judged_and_written_as_each_alone(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding) | st.just(Case(Any, st.nothing(), ())))
    values = data.draw(st.lists(case.values | ANYTHING, min_size=1, max_size=4))
    here = make_app()
    task = one_of(case, encoding, here)
    alone: list[bytes] = []
    refusal: tuple[int | None, str] | None = None
    for at, value in enumerate(values):
        try:
            alone.append(task.message(value).arguments)
        except InvalidArgumentsError as error:
            refusal = at, error.reason
            break

    if refusal is None:
        task.enqueue_many_sync([(value,) for value in values])
        assert [message.arguments for message in here.backend.sent] == alone
    else:
        with pytest.raises(InvalidArgumentsError) as refused:
            task.enqueue_many_sync([(value,) for value in values])
        assert (refused.value.index, refused.value.reason) == refusal


@st.composite
def signatures(draw: st.DrawFn) -> tuple[str, dict[str, Any], dict[str, Case], dict[str, str]]:
    """Draw the source of a parameter list with its hints, cases and kinds; a context may stand anywhere."""
    names = draw(st.lists(st.sampled_from(NAMES), max_size=6, unique=True))
    kinds = sorted((draw(st.sampled_from(KINDS)) for _ in names), key=KINDS.index)
    for lone in ("rest", "more"):
        while kinds.count(lone) > 1:
            kinds.remove(lone)
    names = names[: len(kinds)]
    chosen = {name: draw(cases("json")) for name in names}
    hints: dict[str, Any] = {name: case.hint for name, case in chosen.items()}
    parts: list[str] = []
    has_default = has_star = False
    for at, (name, kind) in enumerate(zip(names, kinds, strict=True)):
        if kind == "keyword" and not has_star:
            parts.append("*")
            has_star = True
        has_star = has_star or kind == "rest"
        has_default = kind in ("positional_only", "usual") and (has_default or draw(st.booleans()))
        is_optional = has_default or (kind == "keyword" and draw(st.booleans()))
        star = {"rest": "*", "more": "**"}.get(kind, "")
        parts.append(f"{star}{name}{'=missing' if is_optional else ''}")
        if kind == "positional_only" and (at + 1 == len(kinds) or kinds[at + 1] != kind):
            parts.append("/")
    if draw(st.booleans()):
        parts.insert(0, "ctx")
        hints["ctx"] = Context
    return ", ".join(parts), hints, chosen, dict(zip(names, kinds, strict=True))


@given(drawn=signatures(), data=st.data())
def test_any_function_gets_what_python_itself_would_give_it(
    drawn: tuple[str, dict[str, Any], dict[str, Case], dict[str, str]], data: st.DataObject
) -> None:
    source, hints, chosen, kinds = drawn
    task = task_of(source, hints, "json")
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    is_by_name = False
    for name, kind in kinds.items():
        if f"{name}=missing" in source and data.draw(st.booleans()):
            is_by_name = True
            continue
        if kind == "rest":
            args += [] if is_by_name else data.draw(st.lists(chosen[name].values, max_size=2))
        elif kind == "more":
            kwargs["extra"] = data.draw(chosen[name].values)
        elif kind == "keyword" or (kind == "usual" and (is_by_name or data.draw(st.booleans()))):
            is_by_name = is_by_name or kind == "usual"
            kwargs[name] = data.draw(chosen[name].values)
        elif not is_by_name:
            args.append(data.draw(chosen[name].values))
    context = [Context()] if "ctx" in hints else []
    expected: dict[str, Any] = {}
    try:
        expected = task(*context, *args, **kwargs)
    except TypeError:  # left out what is needed
        with pytest.raises(InvalidArgumentsError):
            task.options().message(*args, **kwargs)
        return

    assert is_same(round_trip(task, *args, **kwargs), expected)


def registry_of_all() -> TaskRegistry:
    made = make_app()

    @made.task
    def whole(ctx: Context, value: int, other: "dict[str, list[float]] | None" = None) -> None: ...

    @made.task(encoding="msgpack", version=3)
    def anything(value: Any, /, *rest: Any, **more: Any) -> None: ...

    @anything.upgrade(from_version=1)
    def first(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"value": arguments["old"]}

    @anything.upgrade(from_version=2)
    def second(arguments: dict[str, Any]) -> dict[str, Any]:
        return arguments

    return made.registry


ALL = registry_of_all()
GOOD = [
    b'{"task":"whole","args":{"value":1,"other":{"a":[1.5]}}}',
    b'{"task":"anything","v":1,"args":{"old":{"a":[null]}},"headers":{"a":"b"},"expires_at":5}',
    b"\x83\xa4task\xa8anything\xa1v\x03\xa4args\x82\xa5value\x01\xa4more\x81\xa1a\xc0",
]


def read(payload: bytes) -> None:
    """Read a payload as a worker does; nothing else than these may come out of it."""
    sentence = ""
    try:
        request = ALL.decode(payload)
    except (DecodeError, UnknownTaskError) as error:
        sentence = str(error)
    else:
        args, kwargs = request.to_call_args({each.name: Context() for each in request.injected})
        request.definition.function(*args, **kwargs)

    assert len(sentence) < 2_000
    assert "\n" not in sentence
    sentence.encode()


def test_the_examples_are_good() -> None:
    for payload in GOOD:
        assert ALL.decode(payload).definition in [task.definition for task in ALL]


@given(st.binary(max_size=200))
def test_no_bytes_do_more_than_be_refused(payload: bytes) -> None:
    read(payload)


@given(st.sampled_from(GOOD), st.data())
def test_no_change_to_a_payload_does_more_than_have_it_refused(payload: bytes, data: st.DataObject) -> None:
    for _ in range(data.draw(st.integers(1, 3))):
        at = data.draw(st.integers(0, len(payload)))
        until = data.draw(st.integers(at, min(at + 4, len(payload))))
        payload = payload[:at] + data.draw(st.binary(max_size=4)) + payload[until:]
    read(payload)


@given(st.text(alphabet='{}[]":,\\utaskrgve1.-+ \n\x00é', max_size=40))
def test_no_text_in_place_of_arguments_does_more_than_be_refused(text: str) -> None:
    for name in ("whole", "anything"):
        read(b'{"task":"%b","v":1,"args":%b}' % (name.encode(), text.encode()))
