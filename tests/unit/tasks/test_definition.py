import functools
from collections.abc import AsyncIterator, Callable, Iterator
from datetime import timedelta
from typing import Any, TypeVar

import pytest

from echomq.errors import InvalidNameError, InvalidOptionError, InvalidTaskError, UnknownOptionError, ValidationError
from echomq.tasks import Backoff, Retry, RetryPolicy, Task, TaskKind
from echomq.tasks.definition import DEFAULT_RESULT_TTL_MS, TaskOptions, define_task
from tests.unit.tasks import forward_refs as late
from tests.unit.tasks.helpers import make_app

T = TypeVar("T")


async def coroutine(user_id: int) -> None: ...


async def generator(user_id: int) -> AsyncIterator[int]:
    yield user_id


def plain(user_id: int) -> None: ...


def decide(error: BaseException, attempt: int) -> Retry:
    return Retry(attempt)


def test_what_nobody_says_is_the_mildest() -> None:
    task = define_task(plain, {})

    assert (task.name, task.queue, task.lane, task.kind, task.version) == ("plain", "default", None, TaskKind.THREAD, 1)
    assert (task.timeout_ms, task.result_ttl_ms, task.expires_in_ms, task.encoding) == (None, None, None, "json")
    assert task.policy == RetryPolicy()


def test_what_is_said_is_kept_in_its_units() -> None:
    task = define_task(
        plain,
        {
            "name": "mail.plain",
            "queue": "mail",
            "lane": "acme",
            "max_attempts": 5,
            "timeout": 1.5,
            "backoff": timedelta(seconds=2),
            "retry_on": OSError,
            "never_retry": (ValueError, KeyError),
            "decide": decide,
            "v": 3,
            "encoding": "msgpack",
            "result_ttl": timedelta(days=1),
            "expires_in": 60,
            "cpu": True,
        },
    )

    assert (task.name, task.queue, task.lane, task.kind, task.version) == (
        "mail.plain",
        "mail",
        "acme",
        TaskKind.PROCESS,
        3,
    )
    assert (task.timeout_ms, task.result_ttl_ms, task.expires_in_ms) == (1_500, 86_400_000, 60_000)
    assert task.encoding == "msgpack"
    assert task.policy == RetryPolicy(
        max_attempts=5,
        backoff=Backoff.fixed(2),
        retry_on=(OSError,),
        never_retry=(ValueError, KeyError),
        retry_strategy=decide,
    )
    assert define_task(plain, {"backoff": Backoff(initial=0.005)}).policy.backoff == Backoff(initial=0.005)


def wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def made_coroutine(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize(
    ("function", "kind"),
    [
        (coroutine, TaskKind.COROUTINE),
        (generator, TaskKind.GENERATOR),
        (plain, TaskKind.THREAD),
        (wrapped(coroutine), TaskKind.COROUTINE),
        (wrapped(generator), TaskKind.GENERATOR),
        (wrapped(plain), TaskKind.THREAD),
        (made_coroutine(plain), TaskKind.COROUTINE),
        (made_coroutine(generator), TaskKind.COROUTINE),
    ],
)
def test_where_a_function_runs_follows_from_what_it_is(function: Callable[..., Any], kind: TaskKind) -> None:
    assert define_task(function, {}).kind is kind


class Holder:
    def method(self, user_id: int) -> None: ...

    @classmethod
    def of_class(cls, user_id: int) -> None: ...

    @staticmethod
    def static(user_id: int) -> None: ...

    def __call__(self, user_id: int) -> None: ...


def yields() -> Iterator[int]:
    yield 1


def takes_callable(callback: Callable[[], None]) -> None: ...


def gives_callable() -> Callable[[], None]:
    return print


def takes_anything(value: T) -> None: ...


def grüße() -> None: ...  # noqa: PLC2401 - that is the point


def nested() -> Callable[[], None]:
    def inside() -> None: ...

    return inside


@pytest.mark.parametrize(
    ("function", "options", "sentence"),
    [
        (lambda: None, {}, "a lambda has no name"),
        (lambda: None, {"name": "mail"}, "a lambda has no name"),
        (functools.partial(plain, 1), {}, "a partial is no function"),
        (Holder(), {}, "a Holder is no function"),
        (Holder, {}, "a type is no function"),
        (print, {}, "a builtin_function_or_method is no function"),
        (5, {}, "a int is no function"),
        ("orders", {}, "a text is no function: to name the queue, write `@app.task(queue='orders')`"),
        (Holder.method, {}, "it is a method"),
        (Holder().method, {}, "a method is no function"),
        (Holder.__dict__["of_class"], {}, "a classmethod is no function: declare the function inside it"),
        (Holder.__dict__["static"], {}, "a staticmethod is no function: declare the function inside it"),
        (yields, {}, "it is a generator: only an `async def` may yield"),
        (coroutine, {"cpu": True}, "`cpu=True` is for plain functions"),
        (generator, {"cpu": True}, "`cpu=True` is for plain functions"),
        (nested(), {"cpu": True}, "needs a function at the top of its module"),
        (grüße, {}, "its name must be 1 to 128 of the characters A-Z"),
        (plain, {"name": "a b"}, "its name must be"),
        (plain, {"name": ""}, "its name must be"),
        (plain, {"name": "a" * 129}, "its name must be"),
        (plain, {"name": 5}, "its name must be"),
        (takes_callable, {}, "its parameter 'callback' has the hint collections.abc.Callable"),
        (gives_callable, {}, "its result has the hint collections.abc.Callable"),
        (takes_anything, {}, "its parameter 'value' has the hint ~T"),
    ],
)
def test_what_cannot_be_a_task_is_refused_where_it_is_declared(function: Any, options: Any, sentence: str) -> None:
    with pytest.raises(InvalidTaskError) as refused:
        define_task(function, options)
    assert sentence in str(refused.value)
    assert str(refused.value).startswith("the task ")
    assert isinstance(refused.value, ValidationError)


@pytest.mark.parametrize(
    ("name", "sentence"),
    [
        ("retries", "a task has no option `retries`: do you mean `max_attempts`? Its options are name, queue, lane,"),
        ("max_retries", "no option `max_retries`: do you mean `max_attempts`?"),
        ("quue", "no option `quue`: do you mean `queue`?"),
        ("time_limit", "no option `time_limit`: do you mean `timeout`?"),
        (
            "delay",
            "no option `delay`, which is said where a job is enqueued: `task.options(delay=…).enqueue(…)`; its",
        ),
        ("zzz", "a task has no option `zzz`; its options are name, queue"),
    ],
)
def test_an_option_that_does_not_exist_gets_the_near_one_and_all_that_do(name: str, sentence: str) -> None:
    task = make_app().task
    for declare in (lambda: define_task(plain, {name: 3}), lambda: task(**{name: 3})):  # type: ignore[misc,call-overload]
        with pytest.raises(UnknownOptionError) as refused:
            declare()
        assert sentence in str(refused.value)
        assert str(refused.value).endswith(", ".join(TaskOptions.__annotations__))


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
        ({"decide": "never"}, InvalidOptionError, "decide"),
        ({"v": 0}, InvalidOptionError, "v"),
        ({"v": 2**31}, InvalidOptionError, "v"),
        ({"encoding": "pickle"}, InvalidOptionError, "encoding"),
        ({"result_ttl": 0}, InvalidOptionError, "result_ttl"),
        ({"expires_in": -1}, InvalidOptionError, "expires_in"),
        ({"quue": "mail"}, InvalidOptionError, "quue"),
        ({"cpu": 1}, InvalidOptionError, "cpu"),
    ],
)
def test_an_option_outside_its_range_is_refused_by_its_name(
    options: Any, error: type[ValidationError], name: str
) -> None:
    with pytest.raises(error, match=name):
        define_task(plain, options)


def test_a_hint_that_names_what_comes_later_is_read_at_the_first_use() -> None:
    def function(order: "Soon") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    options: TaskOptions = {}
    definition = define_task(function, options)
    with pytest.raises(InvalidTaskError, match="its parameter 'order' has a hint that names Soon"):
        definition.schema.arguments("json")

    function.__globals__["Soon"] = int
    try:
        assert definition.schema.arguments("json").encode((1,), {}) == b'{"order":1}'
    finally:
        del function.__globals__["Soon"]


def test_an_import_for_type_checkers_only_is_told_at_the_first_use_and_by_the_registry() -> None:
    here = make_app()
    task: Task[..., None] = here.task(late.only_for_checkers)
    here.task(late.forward)

    for use in (lambda: task.message(1, 2), here.registry.check):
        with pytest.raises(InvalidTaskError, match="its parameter 'price' has a hint that names Decimal") as refused:
            use()
        assert (refused.value.task, refused.value.parameter) == ("only_for_checkers", "price")


def test_a_definition_shows_what_matters_and_where_it_stands() -> None:
    definition = define_task(plain, {"queue": "mail"})
    assert repr(definition) == "Definition('plain', queue='mail', thread)"
    assert definition.location == f"{__file__}:{plain.__code__.co_firstlineno}"


def test_a_result_is_kept_for_ten_minutes_unless_there_is_none() -> None:
    async def text() -> str:
        return ""

    def unhinted():  # type: ignore[no-untyped-def]  # that is the case
        return 1

    def quoted() -> "None": ...

    def later() -> "Undefined": ...  # type: ignore[name-defined]  # noqa: F821 - that is the case

    kept = {function: define_task(function, {}).result_ttl_ms for function in (text, unhinted, later)}
    assert kept == dict.fromkeys(kept, DEFAULT_RESULT_TTL_MS)
    none = {function: define_task(function, {}).result_ttl_ms for function in (plain, coroutine, generator, quoted)}
    assert none == dict.fromkeys(none)
    assert define_task(text, {"result_ttl": None}).result_ttl_ms is None
    assert define_task(plain, {"result_ttl": 2}).result_ttl_ms == 2_000
