"""Validation of task functions and their options."""

import functools
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS, TaskKind, TaskOptions, define_task
from echomq.engine.tasks.retry import RetryPolicy
from echomq.errors import InvalidArgumentsError, InvalidNameError, InvalidOptionError, InvalidTaskError, ValidationError
from echomq.tasks import Backoff, Retry, Task
from tests.unit.engine.tasks.helpers import make_app


async def coroutine(user_id: int) -> None: ...


async def generator(user_id: int) -> AsyncIterator[int]:
    yield user_id


def sync_task(user_id: int) -> None: ...


def retry_strategy(error: BaseException, attempt: int) -> Retry:
    return Retry(attempt)


def test_default_options() -> None:
    task = define_task(sync_task, {})

    assert (task.name, task.queue, task.lane, task.kind, task.version) == (
        f"{__name__}.sync_task",
        "default",
        None,
        TaskKind.SYNC,
        1,
    )
    assert (task.timeout_ms, task.result_ttl_ms, task.expires_in_ms, task.encoding) == (None, None, None, "json")
    assert task.policy == RetryPolicy()


def test_options_are_normalized() -> None:
    task = define_task(
        sync_task,
        {
            "name": "mail.sync_task",
            "queue": "mail",
            "lane": "acme",
            "max_attempts": 5,
            "timeout": 1.5,
            "backoff": timedelta(seconds=2),
            "retry_on": OSError,
            "never_retry": (ValueError, KeyError),
            "retry_strategy": retry_strategy,
            "version": 3,
            "encoding": "msgpack",
            "result_ttl": timedelta(days=1),
            "expires_in": 60,
            "executor": "process",
        },
    )

    assert (task.name, task.queue, task.lane, task.kind, task.version) == (
        "mail.sync_task",
        "mail",
        "acme",
        TaskKind.SYNC,
        3,
    )
    assert (task.timeout_ms, task.result_ttl_ms, task.expires_in_ms) == (1_500, 86_400_000, 60_000)
    assert task.encoding == "msgpack"
    assert task.policy == RetryPolicy(
        max_attempts=5,
        backoff=Backoff.fixed(2),
        retry_on=(OSError,),
        never_retry=(ValueError, KeyError),
        retry_strategy=retry_strategy,
    )
    assert define_task(sync_task, {"backoff": Backoff(initial=0.005)}).policy.backoff == Backoff(initial=0.005)


def wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def async_wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize(
    ("function", "kind"),
    [
        (coroutine, TaskKind.COROUTINE),
        (generator, TaskKind.GENERATOR),
        (sync_task, TaskKind.SYNC),
        (wrapped(coroutine), TaskKind.COROUTINE),
        (wrapped(generator), TaskKind.GENERATOR),
        (wrapped(sync_task), TaskKind.SYNC),
        (async_wrapped(sync_task), TaskKind.COROUTINE),
        (async_wrapped(generator), TaskKind.COROUTINE),
    ],
)
def test_detects_task_kind(function: Callable[..., Any], kind: TaskKind) -> None:
    assert define_task(function, {}).kind is kind


class Service:
    def method(self, user_id: int) -> None: ...

    @classmethod
    def class_method(cls, user_id: int) -> None: ...

    @staticmethod
    def static(user_id: int) -> None: ...

    def __call__(self, user_id: int) -> None: ...


def yields() -> Iterator[int]:
    yield 1


def takes_callable(callback: Callable[[], None]) -> None: ...


def returns_callable() -> Callable[[], None]:
    return print


def takes_type_variable[T](value: T) -> None: ...


def grüße() -> None: ...  # noqa: PLC2401


def nested() -> Callable[[], None]:
    def inside() -> None: ...

    return inside


@pytest.mark.parametrize(
    ("function", "options", "expected"),
    [
        (lambda: None, {}, "a lambda has no name"),
        (lambda: None, {"name": "mail"}, "a lambda has no name"),
        (functools.partial(sync_task, 1), {}, "expected a function, got partial"),
        (Service(), {}, "expected a function, got Service"),
        (Service, {}, "expected a function, got type"),
        (print, {}, "expected a function, got builtin_function_or_method"),
        (5, {}, "expected a function, got int"),
        ("orders", {}, "use `@app.task(queue='orders')`"),
        (Service.method, {}, "methods cannot be tasks"),
        (Service().method, {}, "expected a function, got method"),
        (Service.__dict__["class_method"], {}, "got classmethod. Decorate the underlying function"),
        (Service.__dict__["static"], {}, "got staticmethod. Decorate the underlying function"),
        (yields, {}, "sync generators are not supported"),
        (coroutine, {"executor": "process"}, "requires a sync function"),
        (generator, {"executor": "process"}, "requires a sync function"),
        (nested(), {"executor": "process"}, "requires a module-level function"),
        (grüße, {}, "the name must be 1 to 128 characters"),
        (sync_task, {"name": "a b"}, "the name must be"),
        (sync_task, {"name": ""}, "the name must be"),
        (sync_task, {"name": "a" * 129}, "the name must be"),
        (sync_task, {"name": 5}, "the name must be"),
        (takes_type_variable, {}, "parameter 'value' has type T"),
    ],
)
def test_rejects_invalid_function(function: Any, options: Any, expected: str) -> None:
    with pytest.raises(InvalidTaskError) as exc_info:
        define_task(function, options)
    assert expected in str(exc_info.value)
    assert str(exc_info.value).startswith("Invalid task ")
    assert isinstance(exc_info.value, ValidationError)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("retries", "Unknown task option `retries`. Did you mean `max_attempts`? Valid options: aliases, backoff"),
        ("max_retries", "Did you mean `max_attempts`?"),
        ("quue", "Did you mean `queue`?"),
        ("soft_time_limit", "Did you mean `timeout`?"),
        ("time_limit", "Did you mean `hard_timeout`?"),
        ("delay", "`task.options(delay=...).enqueue(...)`"),
        ("zzz", "Unknown task option `zzz`. Valid options: aliases, backoff"),
    ],
)
def test_unknown_option_error_suggests_valid_options(name: str, expected: str) -> None:
    task = make_app().task
    for declare in (lambda: define_task(sync_task, {name: 3}), lambda: task(**{name: 3})):  # type: ignore[misc,call-overload]
        with pytest.raises(InvalidOptionError, match="Unknown task option") as exc_info:
            declare()
        assert expected in str(exc_info.value)
        assert str(exc_info.value).endswith(", ".join(sorted(TaskOptions.__annotations__)))


@pytest.mark.parametrize(
    ("options", "error", "name"),
    [
        ({"queue": "a b"}, InvalidNameError, "queue"),
        ({"queue": 5}, InvalidNameError, "queue"),
        ({"lane": "a b"}, InvalidNameError, "lane"),
        ({"max_attempts": 0}, InvalidOptionError, "max_attempts"),
        ({"timeout": 0}, InvalidOptionError, "timeout"),
        ({"timeout": "30"}, InvalidOptionError, "timeout"),
        ({"backoff": True}, InvalidOptionError, "backoff"),
        ({"backoff": "fast"}, InvalidOptionError, "backoff"),
        ({"backoff": -1}, InvalidOptionError, "backoff"),
        ({"retry_on": 5}, InvalidOptionError, "retry_on"),
        ({"retry_on": int}, InvalidOptionError, "retry_on"),
        ({"never_retry": (5,)}, InvalidOptionError, "never_retry"),
        ({"retry_strategy": "never"}, InvalidOptionError, "retry_strategy"),
        ({"version": 0}, InvalidOptionError, "version"),
        ({"version": 2**31}, InvalidOptionError, "version"),
        ({"encoding": "pickle"}, InvalidOptionError, "encoding"),
        ({"result_ttl": 0}, InvalidOptionError, "result_ttl"),
        ({"expires_in": -1}, InvalidOptionError, "expires_in"),
        ({"quue": "mail"}, InvalidOptionError, "quue"),
        ({"executor": "fork"}, InvalidOptionError, "executor"),
    ],
)
def test_rejects_invalid_option_value(options: Any, error: type[ValidationError], name: str) -> None:
    with pytest.raises(error, match=name):
        define_task(sync_task, options)


def test_forward_reference_is_resolved_on_first_use() -> None:
    def function(order: "Soon") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    options: TaskOptions = {}
    definition = define_task(function, options)

    function.__globals__["Soon"] = int
    try:
        assert definition.schema.arguments("json").encode((1,), {})[0] == b'{"order":1}'
        with pytest.raises(InvalidArgumentsError):
            definition.schema.arguments("json").encode(("one",), {})
    finally:
        del function.__globals__["Soon"]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (takes_callable, "parameter 'callback' has type collections.abc.Callable"),
        (returns_callable, "the return value has type collections.abc.Callable"),
    ],
)
def test_unsupported_type_fails_on_first_use_and_registry_check(function: Any, expected: str) -> None:
    app = make_app()
    task: Task[..., None] = app.task(function)

    for use in (task.message, app.registry.check):
        with pytest.raises(InvalidTaskError, match=expected):
            use()


def test_return_type_is_not_checked_if_results_are_discarded() -> None:
    assert make_app().task(result_ttl=None)(returns_callable).message().arguments == b"{}"


def test_repr_and_location() -> None:
    definition = define_task(sync_task, {"queue": "mail"})
    assert repr(definition) == f"TaskDefinition('{__name__}.sync_task', queue='mail', sync)"
    assert definition.location == f"{__file__}:{sync_task.__code__.co_firstlineno}"


def test_default_result_ttl_depends_on_return_type() -> None:
    async def text() -> str:
        return ""

    def unannotated():  # type: ignore[no-untyped-def]
        return 1

    def quoted() -> "None": ...

    def later() -> "Undefined": ...  # type: ignore[name-defined]  # noqa: F821

    stored = {function: define_task(function, {}).result_ttl_ms for function in (text, unannotated, later)}
    assert stored == dict.fromkeys(stored, DEFAULT_RESULT_TTL_MS)
    discarded = {
        function: define_task(function, {}).result_ttl_ms for function in (sync_task, coroutine, generator, quoted)
    }
    assert discarded == dict.fromkeys(discarded)
    assert define_task(text, {"result_ttl": None}).result_ttl_ms is None
    assert define_task(sync_task, {"result_ttl": 2}).result_ttl_ms == 2_000


@pytest.mark.parametrize(
    ("options", "expected_ms"),
    [
        ({"timeout": 5}, (5_000, None)),
        ({"hard_timeout": 5}, (5_000, 0)),
        ({"timeout": 5, "hard_timeout": 8}, (5_000, 3_000)),
    ],
)
def test_hard_timeout_sets_the_grace_period(options: Any, expected_ms: tuple[int, int | None]) -> None:
    definition = define_task(sync_function, options)
    assert (definition.timeout_ms, definition.grace_ms) == expected_ms


def test_hard_timeout_cannot_precede_timeout() -> None:
    with pytest.raises(InvalidOptionError) as raised:
        define_task(sync_function, {"timeout": 5, "hard_timeout": 4})
    assert raised.value.name == "hard_timeout"


def test_default_executor_applies_only_to_sync_tasks_without_their_own() -> None:
    task = EchoMQ("valkey://127.0.0.1:1", task_defaults={"executor": "process"}).task
    assert task(sync_function).definition.requires_process
    assert not task(name="threaded", executor="thread")(sync_function).definition.is_exclusive


def test_only_a_task_with_a_process_of_its_own_can_refuse_to_reuse_it() -> None:
    task = EchoMQ("valkey://127.0.0.1:1", task_defaults={"reuse_process": False}).task
    definition = task(sync_function).definition
    assert (definition.reuses_process, definition.requires_process, definition.is_interruptible) == (False, True, False)
    assert task(name="threaded", executor="thread")(sync_function).definition.reuses_process
    with pytest.raises(InvalidTaskError, match="reuse_process"):
        task(name="refused", executor="thread", reuse_process=False)(sync_function)
    assert task(coroutine).definition.kind is TaskKind.COROUTINE


def sync_function() -> None: ...
