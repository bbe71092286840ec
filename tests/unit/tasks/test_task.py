import asyncio
import inspect
from collections.abc import Callable, Coroutine
from datetime import UTC, datetime, timedelta
from types import CoroutineType
from typing import Any, cast

import pytest

from echomq.errors import InvalidArgumentsError, InvalidIdError, InvalidNameError, InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks import Context, JobHandle, ResolvedOptions, Task
from tests.unit.tasks.helpers import JOB_ID, make_app

OTHER = JobId.from_snowflake(8)


async def welcome(user_id: int, subject: str = "", *, ctx: Context | None = None) -> str:
    """Greet."""
    return f"welcome {user_id}"


async def test_enqueue_sends_what_was_checked() -> None:
    here = make_app()
    task = here.task(queue="mail")(welcome)

    assert await task.enqueue(42) == JobHandle(JOB_ID, task.definition)
    [message] = here.backend.sent
    assert (message.definition, message.options) == (task.definition, ResolvedOptions())
    assert message.payload() == b'{"task":"welcome","args":{"user_id":42}}'


def test_plain_code_sends_the_same_without_a_loop() -> None:
    here = make_app()
    task = here.task(welcome)

    assert task.enqueue_sync(user_id=42, subject="a") == JobHandle(JOB_ID, task.definition)
    assert here.backend.sent[0].payload() == b'{"task":"welcome","args":{"user_id":42,"subject":"a"}}'


async def test_arguments_that_do_not_fit_are_refused_where_they_are_awaited_and_nothing_is_sent() -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)

    started = task.enqueue("x")
    with pytest.raises(InvalidArgumentsError):
        await started
    with pytest.raises(InvalidArgumentsError):
        task.enqueue_sync("x")
    assert here.backend.sent == []


async def test_a_coroutine_that_nobody_awaits_is_named_as_the_call_that_made_it() -> None:
    task = make_app().task(welcome)
    begun: list[tuple[Coroutine[Any, Any, object], str]] = [
        (task.enqueue(42), "Task.enqueue"),
        (task.enqueue_many([(42,)]), "Task.enqueue_many"),
        (Context.progress(cast("Context", None), 0.5), "Context.progress"),
    ]
    for coroutine, name in begun:
        assert cast("CoroutineType[Any, Any, object]", coroutine).__qualname__ == name  # Python's warning has it
        coroutine.close()


def test_calling_a_task_runs_its_function_here() -> None:
    here = make_app()
    task = here.task(welcome)

    assert asyncio.run(task(42)) == "welcome 42"
    assert here.backend.sent == []


def test_a_task_looks_like_its_function() -> None:
    task: Any = make_app().task(queue="mail")(welcome)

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
    ("options", "sending"),
    [
        ({"lane": "acme"}, ResolvedOptions(lane="acme")),
        ({"lane": None}, ResolvedOptions()),
        ({"delay": 60}, ResolvedOptions(delay_ms=60_000)),
        ({"delay": timedelta(milliseconds=5)}, ResolvedOptions(delay_ms=5)),
        ({"at": datetime(1970, 1, 2, tzinfo=UTC)}, ResolvedOptions(at_ms=86_400_000)),
        ({"delay": None}, ResolvedOptions()),
        ({"at": datetime(1970, 1, 2, tzinfo=UTC), "delay": None}, ResolvedOptions(at_ms=86_400_000)),
        ({"delay": 1, "at": None}, ResolvedOptions(delay_ms=1_000)),
        ({"job": OTHER}, ResolvedOptions(job_id=OTHER)),
        ({"job": str(OTHER)}, ResolvedOptions(job_id=OTHER)),
        ({"max_attempts": 2}, ResolvedOptions(max_attempts=2)),
        ({"timeout": 2.5}, ResolvedOptions(timeout_ms=2_500)),
        ({"expires_in": 60}, ResolvedOptions(expires_in_ms=60_000)),
        ({"headers": {"trace": "é"}}, ResolvedOptions(headers={"trace": "é"})),
        ({"lane": "acme", "delay": 1}, ResolvedOptions(lane="acme", delay_ms=1_000)),
    ],
)
async def test_options_go_with_one_job_or_with_all(options: Any, sending: ResolvedOptions) -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)

    await task.enqueue(42, **options)
    task.enqueue_sync(42, **options)
    await task.options(**options).enqueue(42)
    task.enqueue_many_sync([task.message(42, **options)])
    await task.enqueue(42)
    assert [message.options for message in here.backend.sent] == [sending] * 4 + [ResolvedOptions()]


@pytest.mark.parametrize("options", [{"lane": "acme"}, {"delay": 60}, {"max_attempts": 2}])
async def test_options_go_with_many(options: Any) -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)

    await task.enqueue_many([(42,), (43,)], **options)
    task.options(**options).enqueue_many_sync([(44,)])
    assert [message.options for message in here.backend.sent] == [task.message(42, **options).options] * 3


def test_a_call_goes_before_the_options_and_these_before_the_declaration() -> None:
    here = make_app()
    task: Task[..., str] = here.task(lane="a", max_attempts=5, expires_in=60)(welcome)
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
        ResolvedOptions(lane="a", max_attempts=5, expires_in_ms=60_000),
        ResolvedOptions(max_attempts=5),
        ResolvedOptions(lane="b", max_attempts=5, expires_in_ms=60_000, delay_ms=1_000),
        ResolvedOptions(lane="c", max_attempts=5, expires_in_ms=60_000, at_ms=0),
        ResolvedOptions(lane="c", max_attempts=5, expires_in_ms=60_000),
        ResolvedOptions(lane="b", max_attempts=1, expires_in_ms=60_000, delay_ms=1_000),
    ]


def test_what_the_payload_says_about_the_job() -> None:
    message = make_app().task(version=2)(welcome).options(timeout=2, headers={"a": "b"}, expires_in=1).message(1)

    assert message.payload(expires_at=99) == (
        b'{"task":"welcome","v":2,"args":{"user_id":1},"expires_at":99,"timeout_ms":2000,"headers":{"a":"b"}}'
    )


def own_lane(lane: str, delay: int = 0) -> None: ...


def any_name(**more: str) -> None: ...


def test_a_parameter_goes_before_an_option_of_its_name() -> None:
    here = make_app()
    message = here.task(own_lane).options(lane="x", delay=5).message()
    assert (message.arguments, message.options) == (b'{"lane":"x","delay":5}', ResolvedOptions())

    message = here.task(any_name).options(lane="x").message(color="red")
    assert (message.arguments, message.options) == (b'{"more":{"lane":"x","color":"red"}}', ResolvedOptions())
    message = here.task(name="other")(any_name).options(lane="acme").options(lane="x").message()
    assert (message.arguments, message.options) == (b'{"more":{"lane":"x"}}', ResolvedOptions(lane="acme"))


@pytest.mark.parametrize(
    ("options", "error", "sentence"),
    [
        ({"lane": "a b"}, InvalidNameError, "lane"),
        ({"lane": 7}, InvalidNameError, "lane"),
        ({"delay": -1}, InvalidOptionError, "delay"),
        ({"at": 5}, InvalidOptionError, "at"),
        ({"delay": 1, "at": datetime(2030, 1, 1, tzinfo=UTC)}, InvalidOptionError, "one of the two"),
        (
            {"job": "x"},
            InvalidIdError,
            r"14 bytes, this has 1; it is no name of your own .*`app\.blocking_jobs\(queue\)\.mint\(\)`",
        ),
        ({"max_attempts": 0}, InvalidOptionError, "max_attempts"),
        ({"timeout": 0}, InvalidOptionError, "timeout"),
        ({"expires_in": 0}, InvalidOptionError, "expires_in"),
        ({"headers": {"a": 1}}, InvalidOptionError, "headers"),
        ({"headers": [("a", "b")]}, InvalidOptionError, "headers"),
        ({"headers": {"a": "\ud800"}}, InvalidOptionError, "headers"),
    ],
)
def test_an_option_that_cannot_be_meant_is_refused(options: Any, error: type[Exception], sentence: str) -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)
    uses: list[Callable[[], Any]] = [
        lambda: task.enqueue_sync(42, **options),
        lambda: task.options(**options),
        lambda: task.enqueue_many_sync([(42,)], **options),
    ]
    for use in uses:
        with pytest.raises(error, match=sentence):
            use()
    assert here.backend.sent == []


def test_an_option_that_nobody_knows_is_an_argument_too_many() -> None:
    task: Task[..., str] = make_app().task(welcome)
    with pytest.raises(InvalidArgumentsError, match="unexpected keyword argument 'lame'"):
        task.enqueue_sync(42, lame="acme")
    with pytest.raises(InvalidOptionError, match="lame"):
        task.options(lame="acme")  # type: ignore[call-arg]  # that is the point
    with pytest.raises(InvalidOptionError, match="lame"):
        task.enqueue_many_sync([(42,)], lame="acme")  # type: ignore[call-overload]  # that is the point


async def test_many_are_checked_before_the_first_is_sent() -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)

    with pytest.raises(InvalidArgumentsError, match=r"the arguments of item 2: Expected `int`") as refused:
        await task.enqueue_many([(1,), (2, "a"), ("x",)])
    assert (refused.value.index, refused.value.parameter) == (2, "user_id")
    assert here.backend.sent == []

    items: list[Any] = [(1,), (2, "a"), task.options(lane="acme").message(3)]
    handles = await task.options(delay=1).enqueue_many(iter(items))
    assert [handle.job_id for handle in handles] == [JOB_ID] * 3
    assert [(message.arguments, message.options) for message in here.backend.sent] == [
        (b'{"user_id":1}', ResolvedOptions(delay_ms=1_000)),
        (b'{"user_id":2,"subject":"a"}', ResolvedOptions(delay_ms=1_000)),
        (b'{"user_id":3}', ResolvedOptions(lane="acme")),  # a message says all by itself
    ]


def test_many_jobs_cannot_have_one_id() -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)

    with pytest.raises(InvalidOptionError, match="an id for one job"):
        task.options(job_id=OTHER).enqueue_many_sync([(1,), (2,)])
    with pytest.raises(InvalidOptionError, match="an id for one job"):
        task.options(job=OTHER).enqueue_many_sync([(1,), (2,)])
    task.enqueue_many_sync([task.options(job_id=OTHER).message(1), (2,)])
    assert [message.options.job_id for message in here.backend.sent] == [OTHER, None]


@pytest.mark.parametrize(
    ("item", "sentence"),
    [
        (5, "an item is a tuple of arguments or a message, not a int"),
        ([1], "not a list"),
        ("ab", "not a str"),
        ((), "missing a required argument: 'user_id'"),
    ],
)
def test_an_item_that_is_none_is_refused_by_its_place(item: Any, sentence: str) -> None:
    task: Task[..., str] = make_app().task(welcome)
    with pytest.raises(InvalidArgumentsError, match=sentence) as refused:
        task.enqueue_many_sync([(1,), item])
    assert refused.value.index == 1


@pytest.mark.parametrize("items", [None, 5])
def test_what_holds_no_items_is_refused(items: Any) -> None:
    task: Task[..., str] = make_app().task(welcome)
    with pytest.raises(InvalidArgumentsError, match=f"a list with a tuple for each job, not a {type(items).__name__}"):
        task.enqueue_many_sync(items)


def test_a_message_of_another_task_is_refused() -> None:
    here = make_app()
    task: Task[..., str] = here.task(welcome)
    other: Task[..., None] = here.task(own_lane)
    with pytest.raises(InvalidArgumentsError, match="it is a message of the task own_lane"):
        task.enqueue_many_sync([other.message("x")])  # type: ignore[list-item]  # that is the point


def test_a_decorator_with_options_may_be_kept_and_added_to() -> None:
    here = make_app()
    mail = here.task(queue="mail", max_attempts=5)

    one = mail(welcome).definition
    other = mail(name="other", max_attempts=2)(welcome).definition
    assert [(each.name, each.queue, each.policy.max_attempts) for each in (one, other)] == [
        ("welcome", "mail", 5),
        ("other", "mail", 2),
    ]


def test_a_handle_reads_the_result_by_the_hint() -> None:
    handle: JobHandle[str] = make_app().task(welcome).enqueue_sync(1)
    assert handle.decode(b'"welcome 1"') == "welcome 1"
