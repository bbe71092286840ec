"""Property tests for argument serialization and payload decoding."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, reject
from hypothesis import strategies as st

from echomq.errors import DecodeError, InvalidArgumentsError, UnknownTaskError
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.task import TaskFunction
from echomq.serialization.codecs import Encoding
from echomq.tasks import Context
from echomq.testing import FakeJob
from tests.unit.engine.tasks.helpers import FakeApp, make_app, round_trip
from tests.unit.engine.tasks.strategies import ANYTHING, Case, cases, is_identical, is_same, union_cases

ENCODINGS: list[Encoding] = ["json", "msgpack"]
NAMES = ["user_id", "größe", "type_", "_private", "name", "self", "args", "task", "v", "lane"]
KINDS = ["positional_only", "positional_or_keyword", "rest", "keyword", "more"]
all_encodings = pytest.mark.parametrize("encoding", ENCODINGS)


def make_task(
    source: str, hints: dict[str, Any], encoding: Encoding, app: FakeApp | None = None
) -> TaskFunction[..., Any, ..., Any]:
    """Create a task from the source of a parameter list. It returns its arguments as a dict."""
    names = [name for name in hints if name != "ctx"]
    returned = ", ".join(f"{name!r}: {name}" for name in names)
    scope: dict[str, Any] = {"missing": "left out"}
    exec(f"def function({source}):\n    return {{{returned}}}", scope)
    function: Callable[..., Any] = scope["function"]
    function.__annotations__ = hints
    task: TaskFunction[..., Any, ..., Any] = (app or make_app()).task(encoding=encoding)(function)
    return task


def single_argument_task(
    case: Case, encoding: Encoding, app: FakeApp | None = None
) -> TaskFunction[..., Any, ..., Any]:
    return make_task("value", {"value": case.hint}, encoding, app)


@pytest.mark.slow
@all_encodings
@given(data=st.data())
def test_valid_value_round_trips(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding))
    value = data.draw(case.values)

    assert is_identical(round_trip(single_argument_task(case, encoding), value)["value"], value)


@pytest.mark.slow
@all_encodings
@given(data=st.data())
def test_member_of_a_union_keeps_its_class_or_is_rejected(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(union_cases(encoding))
    value = data.draw(case.values)

    try:
        received = round_trip(single_argument_task(case, encoding), value)["value"]
    except InvalidArgumentsError:
        reject()
    assert is_identical(received, value)


@pytest.mark.slow
@all_encodings
@given(data=st.data())
def test_invalid_value_is_rejected_with_parameter_name(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding))
    invalid = data.draw(st.sampled_from(case.invalid_values))

    with pytest.raises(InvalidArgumentsError, match=r"`(\$\.)?value") as exc_info:
        single_argument_task(case, encoding).message(invalid)
    assert exc_info.value.parameter == "value"


@pytest.mark.slow
@all_encodings
@given(data=st.data())
def test_any_value_is_rejected_or_round_trips(encoding: Encoding, data: st.DataObject) -> None:
    case = data.draw(cases(encoding) | st.just(Case(Any, st.nothing(), ())))
    value = data.draw(ANYTHING)

    task = single_argument_task(case, encoding)
    rejection: InvalidArgumentsError | None = None
    try:
        task.message(value)
    except InvalidArgumentsError as error:
        rejection = error

    if rejection is None:
        assert is_same(round_trip(task, value)["value"], value)
    else:
        assert rejection.parameter == "value"


@st.composite
def signatures(draw: st.DrawFn) -> tuple[str, dict[str, Any], dict[str, Case], dict[str, str]]:
    """Generate the source of a parameter list, with the annotation, test case and kind of each parameter."""
    names = draw(st.lists(st.sampled_from(NAMES), max_size=6, unique=True))
    kinds = sorted((draw(st.sampled_from(KINDS)) for _ in names), key=KINDS.index)
    for variadic in ("rest", "more"):
        while kinds.count(variadic) > 1:
            kinds.remove(variadic)
    names = names[: len(kinds)]
    chosen = {name: draw(cases("json")) for name in names}
    hints: dict[str, Any] = {name: case.hint for name, case in chosen.items()}
    parts: list[str] = []
    has_default = has_star = False
    for index, (name, kind) in enumerate(zip(names, kinds, strict=True)):
        if kind == "keyword" and not has_star:
            parts.append("*")
            has_star = True
        has_star = has_star or kind == "rest"
        has_default = kind in ("positional_only", "positional_or_keyword") and (has_default or draw(st.booleans()))
        is_optional = has_default or (kind == "keyword" and draw(st.booleans()))
        star = {"rest": "*", "more": "**"}.get(kind, "")
        parts.append(f"{star}{name}{'=missing' if is_optional else ''}")
        if kind == "positional_only" and (index + 1 == len(kinds) or kinds[index + 1] != kind):
            parts.append("/")
    if draw(st.booleans()):
        parts.insert(0, "ctx")
        hints["ctx"] = Context
    return ", ".join(parts), hints, chosen, dict(zip(names, kinds, strict=True))


@pytest.mark.slow
@given(signature=signatures(), data=st.data())
def test_binding_matches_a_direct_call(
    signature: tuple[str, dict[str, Any], dict[str, Case], dict[str, str]], data: st.DataObject
) -> None:
    source, hints, chosen, kinds = signature
    task = make_task(source, hints, "json")
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    use_keywords = False
    for name, kind in kinds.items():
        if f"{name}=missing" in source and data.draw(st.booleans()):
            use_keywords = True
            continue
        if kind == "rest":
            args += [] if use_keywords else data.draw(st.lists(chosen[name].values, max_size=2))
        elif kind == "more":
            kwargs["extra"] = data.draw(chosen[name].values)
        elif kind == "keyword" or (kind == "positional_or_keyword" and (use_keywords or data.draw(st.booleans()))):
            use_keywords = use_keywords or kind == "positional_or_keyword"
            kwargs[name] = data.draw(chosen[name].values)
        elif not use_keywords:
            args.append(data.draw(chosen[name].values))
    context = [FakeJob().context] if "ctx" in hints else []
    expected: dict[str, Any] = {}
    try:
        expected = task(*context, *args, **kwargs)
    except TypeError:  # a required argument is missing
        with pytest.raises(InvalidArgumentsError):
            task.options().message(*args, **kwargs)
        return

    assert is_same(round_trip(task, *args, **kwargs), expected)


def make_registry() -> MutableTaskRegistry:
    app = make_app()

    @app.task(name="typed")
    def typed(ctx: Context, value: int, other: "dict[str, list[float]] | None" = None) -> None: ...

    @app.task(name="anything", encoding="msgpack", version=3)
    def anything(value: Any, /, *rest: Any, **more: Any) -> None: ...

    @anything.upgrade(from_version=1)
    def first(arguments: dict[str, Any]) -> dict[str, Any]:
        return {"*": [arguments["old"]]}

    @anything.upgrade(from_version=2)
    def second(arguments: dict[str, Any]) -> dict[str, Any]:
        return arguments

    return app.registry


REGISTRY = make_registry()
VALID_PAYLOADS = [
    b'{"task":"typed","args":{"value":1,"other":{"a":[1.5]}}}',
    b'{"task":"anything","v":1,"args":{"old":{"a":[null]}},"headers":{"a":"b"},"expires_at":5}',
    b"\x83\xa4task\xa8anything\xa1v\x03\xa4args\x82\xa1*\x91\x01\xa1a\xc0",
    b'{"task":"anything","v":3,"args":{"*":[{"$echomq":"dict","value":[[1,{"$echomq":"decimal","value":"1.5"}]]}]}}',
]


def assert_runs_or_fails_cleanly(payload: bytes) -> None:
    """Decode and run a payload. Only decoding errors with a short, single-line message are allowed."""
    message = ""
    try:
        request = REGISTRY.decode(payload)
    except (DecodeError, UnknownTaskError) as error:
        message = str(error)
    else:
        args, kwargs = request.to_call_args({param.name: FakeJob().context for param in request.codec.injected})
        request.definition.function(*args, **kwargs)

    assert len(message) < 2_000
    assert "\n" not in message
    message.encode()


def test_sample_payloads_are_valid() -> None:
    for payload in VALID_PAYLOADS:
        assert REGISTRY.decode(payload).definition in [task.definition for task in REGISTRY]


@given(st.binary(max_size=200))
def test_random_bytes_fail_cleanly(payload: bytes) -> None:
    assert_runs_or_fails_cleanly(payload)


@given(st.sampled_from(VALID_PAYLOADS), st.data())
def test_mutated_payload_fails_cleanly(payload: bytes, data: st.DataObject) -> None:
    for _ in range(data.draw(st.integers(1, 3))):
        index = data.draw(st.integers(0, len(payload)))
        end = data.draw(st.integers(index, min(index + 4, len(payload))))
        payload = payload[:index] + data.draw(st.binary(max_size=4)) + payload[end:]
    assert_runs_or_fails_cleanly(payload)


@given(st.text(alphabet='{}[]":,\\utaskrgve1.-+ \n\x00é', max_size=40))
def test_random_argument_text_fails_cleanly(text: str) -> None:
    for name in ("typed", "anything"):
        assert_runs_or_fails_cleanly(b'{"task":"%b","v":1,"args":%b}' % (name.encode(), text.encode()))
