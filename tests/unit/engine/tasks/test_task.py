"""Enqueueing through `Task`, with a fake backend."""

import asyncio
import copy
import inspect
import pickle
from collections.abc import Coroutine
from datetime import UTC, datetime, timedelta
from types import CoroutineType
from typing import Any, cast

import pytest

from echomq import EchoMQ
from echomq._utils.errors import InvalidIdError
from echomq.engine.tasks.message import ResolvedOptions
from echomq.errors import InvalidArgumentsError, InvalidNameError, InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks import Context, JobHandle, Task
from tests.unit.engine.tasks.helpers import JOB_ID, make_app

OTHER_ID = JobId.from_snowflake(8)


async def welcome(user_id: int, subject: str = "") -> str:
    """Greet."""
    return f"welcome {user_id}"


@make_app().task
def double(number: int) -> int:
    return 2 * number


async def test_enqueue() -> None:
    app = make_app()
    task = app.task(name="welcome", queue="mail")(welcome)

    assert await task.aenqueue(42) == JobHandle(JOB_ID, task.definition)
    [message] = app.backend.sent
    assert (message.definition, message.options) == (task.definition, ResolvedOptions())
    assert message.payload() == b'{"task":"welcome","args":{"user_id":42}}'


def test_enqueue_sync() -> None:
    app = make_app()
    task = app.task(name="welcome")(welcome)

    assert task.enqueue(user_id=42, subject="a") == JobHandle(JOB_ID, task.definition)
    assert not hasattr(JobHandle, "keys"), "dict() and serializers would take a handle for a mapping"
    assert app.backend.sent[0].payload() == b'{"task":"welcome","args":{"user_id":42,"subject":"a"}}'


async def test_invalid_arguments_raise_on_await_and_send_nothing() -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)

    coroutine = task.aenqueue("x")
    with pytest.raises(InvalidArgumentsError):
        await coroutine
    with pytest.raises(InvalidArgumentsError):
        task.enqueue("x")
    assert app.backend.sent == []


async def test_unawaited_coroutine_warning_names_the_public_method() -> None:
    task = make_app().task(welcome)
    coroutines: list[tuple[Coroutine[Any, Any, object], str]] = [
        (task.aenqueue(42), "Task.aenqueue"),
        (task.aenqueue_many([(42,)]), "Task.aenqueue_many"),
        (Context.aprogress(cast("Context", None), 0.5), "Context.aprogress"),
    ]
    for coroutine, name in coroutines:
        assert cast("CoroutineType[Any, Any, object]", coroutine).__qualname__ == name
        coroutine.close()


def test_calling_a_task_runs_the_function_directly() -> None:
    app = make_app()
    task = app.task(welcome)

    assert asyncio.run(task(42)) == "welcome 42"
    assert app.backend.sent == []


def test_task_preserves_function_metadata() -> None:
    task: Any = make_app().task(name="welcome", queue="mail")(welcome)

    assert (task.__name__, task.__doc__, task.__module__, task.__wrapped__) == (
        "welcome",
        "Greet.",
        welcome.__module__,
        welcome,
    )
    assert inspect.signature(task) == inspect.signature(welcome)
    assert repr(task) == "Task('welcome', queue='mail')"
    assert task.name == "welcome"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"lane": "acme"}, ResolvedOptions(lane="acme", inherits_lane=False)),
        ({"lane": None}, ResolvedOptions(inherits_lane=False)),
        ({"delay": 60}, ResolvedOptions(delay_ms=60_000)),
        ({"delay": timedelta(milliseconds=5)}, ResolvedOptions(delay_ms=5)),
        ({"at": datetime(1970, 1, 2, tzinfo=UTC)}, ResolvedOptions(at_ms=86_400_000)),
        ({"delay": None}, ResolvedOptions()),
        ({"at": datetime(1970, 1, 2, tzinfo=UTC), "delay": None}, ResolvedOptions(at_ms=86_400_000)),
        ({"delay": 1, "at": None}, ResolvedOptions(delay_ms=1_000)),
        ({"job_id": OTHER_ID}, ResolvedOptions(job_id=OTHER_ID)),
        ({"job_id": str(OTHER_ID)}, ResolvedOptions(job_id=OTHER_ID)),
        ({"max_attempts": 2}, ResolvedOptions(max_attempts=2)),
        ({"timeout": 2.5}, ResolvedOptions(timeout_ms=2_500)),
        ({"expires_in": 60}, ResolvedOptions(expires_in_ms=60_000)),
        ({"headers": {"trace": "é"}}, ResolvedOptions(headers={"trace": "é"})),
        ({"lane": "acme", "delay": 1}, ResolvedOptions(lane="acme", inherits_lane=False, delay_ms=1_000)),
    ],
)
async def test_options_apply_to_the_copy_only(options: Any, expected: ResolvedOptions) -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)

    configured = task.options(**options)
    await configured.aenqueue(42)
    configured.enqueue(42)
    task.enqueue_many([configured.message(42)])
    await task.aenqueue(42)
    assert [message.options for message in app.backend.sent] == [expected] * 3 + [ResolvedOptions()]


@pytest.mark.parametrize("options", [{"lane": "acme"}, {"delay": 60}, {"max_attempts": 2}])
async def test_options_apply_to_enqueue_many(options: Any) -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)

    configured = task.options(**options)
    await configured.aenqueue_many([(42,), (43,)])
    configured.enqueue_many([(44,)])
    assert [message.options for message in app.backend.sent] == [configured.message(42).options] * 3


def test_later_options_override_earlier_ones_and_task_defaults() -> None:
    app = make_app()
    task: Task[..., str] = app.task(lane="a", max_attempts=5, expires_in=60)(welcome)
    preset = task.options(lane="b", delay=1)

    sent = [
        task.message(1).options,
        task.options(lane=None, expires_in=None).message(1).options,
        preset.message(1).options,
        preset.options(lane="c", at=datetime(1970, 1, 1, tzinfo=UTC)).message(1).options,
        preset.options(lane="c", delay=None).message(1).options,
        preset.options(max_attempts=1).message(1).options,
    ]
    assert sent == [
        ResolvedOptions(lane="a", inherits_lane=False, max_attempts=5, expires_in_ms=60_000),
        ResolvedOptions(inherits_lane=False, max_attempts=5),
        ResolvedOptions(lane="b", inherits_lane=False, max_attempts=5, expires_in_ms=60_000, delay_ms=1_000),
        ResolvedOptions(lane="c", inherits_lane=False, max_attempts=5, expires_in_ms=60_000, at_ms=0),
        ResolvedOptions(lane="c", inherits_lane=False, max_attempts=5, expires_in_ms=60_000),
        ResolvedOptions(lane="b", inherits_lane=False, max_attempts=1, expires_in_ms=60_000, delay_ms=1_000),
    ]


def test_payload_includes_version_and_job_options() -> None:
    message = (
        make_app()
        .task(name="welcome", version=2)(welcome)
        .options(timeout=2, headers={"a": "b"}, expires_in=1)
        .message(1)
    )

    assert message.payload(expires_at=99) == (
        b'{"task":"welcome","v":2,"args":{"user_id":1},"expires_at":99,"timeout_ms":2000,"headers":{"a":"b"}}'
    )


def takes_lane(lane: str, delay: int = 0) -> None: ...


def takes_kwargs(**more: str) -> None: ...


def test_parameters_can_share_names_with_options() -> None:
    app = make_app()
    message = app.task(takes_lane).message(lane="x", delay=5)
    assert (message.arguments, message.options) == (b'{"lane":"x","delay":5}', ResolvedOptions())

    message = app.task(takes_kwargs).message(lane="x", color="red")
    assert (message.arguments, message.options) == (b'{"lane":"x","color":"red"}', ResolvedOptions())
    message = app.task(name="other")(takes_kwargs).options(lane="acme").message(lane="x")
    assert (message.arguments, message.options) == (b'{"lane":"x"}', ResolvedOptions(lane="acme", inherits_lane=False))


@pytest.mark.parametrize(
    ("options", "error", "expected"),
    [
        ({"lane": "a b"}, InvalidNameError, "lane"),
        ({"lane": 7.5}, InvalidNameError, "lane"),
        ({"delay": -1}, InvalidOptionError, "delay"),
        ({"at": 5}, InvalidOptionError, "at"),
        ({"delay": 1, "at": datetime(2030, 1, 1, tzinfo=UTC)}, InvalidOptionError, "omitted when `delay` is set"),
        ({"job_id": "x"}, InvalidIdError, r"`app\.jobs\(queue\)\.mint\(\)`"),
        ({"lame": "acme"}, InvalidOptionError, "Did you mean `lane`"),
        ({"queue": "a b"}, InvalidNameError, "queue name"),
        ({"backoff": 1}, InvalidOptionError, r"`@app\.task\(backoff="),
        ({"max_attempts": 0}, InvalidOptionError, "max_attempts"),
        ({"timeout": 0}, InvalidOptionError, "timeout"),
        ({"expires_in": 0}, InvalidOptionError, "expires_in"),
        ({"headers": {"a": 1}}, InvalidOptionError, "headers"),
        ({"headers": [("a", "b")]}, InvalidOptionError, "headers"),
        ({"headers": {"a": "\ud800"}}, InvalidOptionError, "headers"),
    ],
)
def test_rejects_invalid_option(options: Any, error: type[Exception], expected: str) -> None:
    with pytest.raises(error, match=expected):
        make_app().task(welcome).options(**options)


def test_option_passed_as_argument_points_to_options() -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)
    with pytest.raises(InvalidArgumentsError, match=r"\.options\(lane="):
        task.enqueue(42, lane="acme")
    assert app.backend.sent == []


async def test_enqueue_many_validates_all_items_before_sending() -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)

    with pytest.raises(InvalidArgumentsError, match="in item 2: Expected `int`") as exc_info:
        await task.aenqueue_many([(1,), (2, "a"), ("x",)])
    assert (exc_info.value.index, exc_info.value.parameter) == (2, "user_id")
    assert app.backend.sent == []

    items: list[Any] = [(1,), (2, "a"), task.options(lane="acme").message(3)]
    handles = await task.options(delay=1).aenqueue_many(iter(items))
    assert [handle.job_id for handle in handles] == [JOB_ID] * 3
    assert [(message.arguments, message.options) for message in app.backend.sent] == [
        (b'{"user_id":1}', ResolvedOptions(delay_ms=1_000)),
        (b'{"user_id":2,"subject":"a"}', ResolvedOptions(delay_ms=1_000)),
        (b'{"user_id":3}', ResolvedOptions(lane="acme", inherits_lane=False)),  # A message keeps its own options.
    ]


def test_enqueue_many_rejects_shared_job_id() -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)

    with pytest.raises(InvalidOptionError, match="job_id must be unset"):
        task.options(job_id=OTHER_ID).enqueue_many([(1,), (2,)])
    task.enqueue_many([task.options(job_id=OTHER_ID).message(1), (2,)])
    assert [message.options.job_id for message in app.backend.sent] == [OTHER_ID, None]


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        (5, "expected a tuple of arguments or a message, got int"),
        ([1], "got list"),
        ("ab", "got str"),
        ((), "missing a required argument: 'user_id'"),
    ],
)
def test_enqueue_many_reports_index_of_invalid_item(item: Any, expected: str) -> None:
    task: Task[..., str] = make_app().task(welcome)
    with pytest.raises(InvalidArgumentsError, match=expected) as exc_info:
        task.enqueue_many([(1,), item])
    assert exc_info.value.index == 1


@pytest.mark.parametrize("items", [None, 5])
def test_enqueue_many_rejects_non_iterable(items: Any) -> None:
    task: Task[..., str] = make_app().task(welcome)
    with pytest.raises(InvalidArgumentsError, match=f"expects an iterable .*, got {type(items).__name__}"):
        task.enqueue_many(items)


def test_enqueue_many_rejects_message_of_another_task() -> None:
    app = make_app()
    task: Task[..., str] = app.task(welcome)
    other: Task[..., None] = app.task(takes_lane)
    with pytest.raises(InvalidArgumentsError, match=f"belongs to task {__name__}.takes_lane"):
        task.enqueue_many([other.message("x")])  # type: ignore[list-item]


def test_decorator_with_options_is_reusable() -> None:
    app = make_app()
    mail = app.task(queue="mail", max_attempts=5)

    one = mail(name="welcome")(welcome).definition
    other = mail(name="other", max_attempts=2)(welcome).definition
    assert [(definition.name, definition.queue, definition.policy.max_attempts) for definition in (one, other)] == [
        ("welcome", "mail", 5),
        ("other", "mail", 2),
    ]


def test_handle_decodes_result() -> None:
    handle: JobHandle[str] = make_app().task(welcome).enqueue(1)
    assert handle.decode(b'"welcome 1"') == "welcome 1"


@pytest.mark.parametrize("method", ["delay", "apply_async", "send", "send_with_options", "schedule", "call_local"])
def test_method_of_another_queue_suggests_enqueue(method: str) -> None:
    with pytest.raises(AttributeError, match="enqueue"):
        getattr(make_app().task(welcome), method)


@pytest.mark.parametrize(("option", "replacement"), [("bind", "ctx: Context"), ("ignore_result", "result_ttl=None")])
def test_celery_option_suggests_replacement(option: str, replacement: str) -> None:
    options: dict[str, Any] = {option: True}
    with pytest.raises(InvalidOptionError, match=replacement):
        make_app().task(**options)(welcome)


@pytest.mark.parametrize(("name", "replacement"), [("get", "result"), ("id", "job_id")])
def test_celery_result_attribute_suggests_replacement(name: str, replacement: str) -> None:
    with pytest.raises(AttributeError, match=replacement):
        getattr(make_app().task(welcome).enqueue(1), name)


@pytest.mark.parametrize("options", [{"delay": 60}, {"queue": "urgent"}, {}])
def test_calling_a_task_with_options_does_not_run_it(options: dict[str, Any]) -> None:
    task: Any = make_app().task(welcome).options(**options)

    with pytest.raises(TypeError, match="enqueue"):
        task(1)


@pytest.mark.parametrize(
    ("name", "equivalent"),
    [
        ("s", "task.message"),
        ("si", "task.node"),
        ("retry", "Retry"),
        ("delay_on_commit", "on_commit=True"),
        ("send_task", "task_by_name"),
        ("autodiscover_tasks", "app.discover"),
    ],
)
def test_celery_attribute_error_names_the_equivalent(name: str, equivalent: str) -> None:
    app = EchoMQ()
    with pytest.raises(AttributeError, match=equivalent):
        getattr(app if "task" in name else app.task(welcome), name)


def test_task_is_pickled_and_copied_like_a_function() -> None:
    assert pickle.loads(pickle.dumps(double)) is double
    assert copy.deepcopy({"callback": double})["callback"] is double


def test_pickling_or_copying_a_task_never_drops_its_options() -> None:
    delayed = double.options(delay=60)
    assert copy.deepcopy(delayed).overrides == {"delay": 60}
    with pytest.raises(pickle.PicklingError):
        pickle.dumps(delayed)


def test_pickling_a_handle_suggests_its_id() -> None:
    handle = make_app().task(welcome).enqueue(1)
    assert copy.copy(handle) == copy.deepcopy(handle) == handle
    with pytest.raises(TypeError, match="job_id"):
        pickle.dumps(handle)


def test_rq_methods_suggest_replacements() -> None:
    app, handle = EchoMQ("valkey://localhost"), make_app().task(welcome).enqueue(1)
    for owner, name in [(app, "enqueue"), (app, "fetch_job"), (handle, "get_status"), (handle, "return_value")]:
        with pytest.raises(AttributeError, match="Use `"):
            getattr(owner, name)
