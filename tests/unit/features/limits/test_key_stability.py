"""The keys of `limit` and `unique` across a rename, and across the forms in which callers pass an id."""

from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

import pytest

from echomq import EchoMQ, JobId, JobState, Limit, Task, Unique
from echomq.engine.tasks.message import build_job
from echomq.errors import InvalidOptionError, InvalidTaskError
from echomq.protocol import NewJob
from echomq.testing import MemoryApp, memory_app

AN_ID = JobId.parse("JOB0NgWefAEJfs")
A_UUID = UUID("a6b1c5de-0000-4000-8000-00000000000f")


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


def book(order_id): ...  # type: ignore[no-untyped-def]


async def abook(order_id): ...  # type: ignore[no-untyped-def]


def job_of(task: Task[..., Any], *args: object, **kwargs: object) -> NewJob:
    return build_job(task.message(*args, **kwargs), AN_ID, b"")


def keys_of(task: Task[..., Any], *args: object, **kwargs: object) -> tuple[str | None, str | None]:
    job = job_of(task, *args, **kwargs)
    return job.limiter, None if job.unique is None else job.unique.dedup_id


@pytest.mark.parametrize("function", [book, abook])
@pytest.mark.parametrize(
    ("options", "cure"),
    [({"limit": Limit(concurrency=1)}, r'Limit\(name="book"\)'), ({"unique": True}, r'Unique\(name="book"\)')],
)
def test_rename_that_would_change_a_key_is_refused(function: Any, options: dict[str, Any], cure: str) -> None:
    with pytest.raises(InvalidTaskError, match=cure):
        EchoMQ().task(name="reserve", aliases=["book"], **options)(function)


def test_unique_call_of_a_renamed_task_needs_the_name_too(test: MemoryApp) -> None:
    reserve = test.app.task(name="reserve", aliases=["book"])(book)
    with pytest.raises(InvalidTaskError, match=r'Unique\(name="book"\)'):
        reserve.options(unique_key=7).enqueue(7)
    first = test.app.task_by_name("book").options(unique_key=7).enqueue(order_id=7)
    assert reserve.options(unique_key=7, unique=Unique(name="book")).enqueue(7).job_id == first.job_id


@pytest.mark.parametrize("aliases", [["book"], []], ids=["during", "after"])
def test_named_keys_are_those_from_before_the_rename(aliases: list[str]) -> None:
    old = EchoMQ().task(name="book", unique=True, limit=Limit(concurrency=1, key="order_id"))(book)
    limit = Limit(concurrency=1, key="order_id", name="book")
    new = EchoMQ().task(name="reserve", aliases=aliases, unique=Unique(name="book"), limit=limit)(book)
    assert keys_of(new, 7) == keys_of(old, 7)
    for options in ({"unique_key": "k"}, {"unique": Unique(period=5)}, {"unique": True}):
        assert keys_of(new.options(**options), 7) == keys_of(old.options(**options), 7)


def test_two_tasks_cannot_share_their_uniqueness() -> None:
    app = EchoMQ()
    app.task(name="book", unique=True)(book)
    with pytest.raises(InvalidTaskError, match="same name"):
        app.task(name="reserve", unique=Unique(name="book"))(abook)


@pytest.mark.parametrize("function", [book, abook])
def test_number_waits_behind_its_text(test: MemoryApp, function: Any) -> None:
    task = test.app.task(limit=Limit(rate="1/h", key="order_id"))(function)
    jobs = [task.enqueue(order_id) for order_id in (7, "7", "07")]
    test.drain()
    assert [job.status().state is JobState.COMPLETED for job in jobs] == [True, False, True]


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (7, "7", True),
        (-7, "-7", True),
        (2**70, str(2**70), True),
        (A_UUID, str(A_UUID), True),
        (7, "07", False),
        (7, " 7", False),
        (0, "-0", False),
        (1, True, False),
        (7, "9" * 5000, False),
    ],
    ids=lambda value: repr(value)[:12],
)
def test_ids_share_a_key_if_they_would_share_a_lane(first: object, second: object, is_same: bool) -> None:
    app = EchoMQ()
    limit = Limit(concurrency=1, key="order_id")
    task = app.task(unique=True, limit=limit)(book)
    assert [a == b for a, b in zip(keys_of(task, first), keys_of(task, second), strict=True)] == [is_same] * 2

    nested = app.task(limit=Limit(concurrency=1, key="order_id.id"))(abook)
    assert (keys_of(nested, {"id": first}) == keys_of(nested, {"id": second})) is is_same

    @app.task(unique=True)
    def variadic(*args, **kwargs): ...  # type: ignore[no-untyped-def]

    assert (keys_of(variadic, first, key=first) == keys_of(variadic, second, key=second)) is is_same

    @app.batch_task(max_size=2, max_wait=1, unique=True)
    def batch(items): ...  # type: ignore[no-untyped-def]

    assert (keys_of(batch, first) == keys_of(batch, second)) is is_same


def test_default_is_an_id_too() -> None:
    @EchoMQ().task(unique=True, limit=Limit(concurrency=1, key="shop"))
    def sync(shop="7"): ...  # type: ignore[no-untyped-def]

    assert keys_of(sync) == keys_of(sync, "7") == keys_of(sync, 7)


def as_str(order_id: str) -> None: ...


def as_union(order_id: int | str) -> None: ...


def as_any(order_id: Any) -> None: ...


def as_uuid(order_id: UUID) -> None: ...


@pytest.mark.parametrize(
    ("function", "value", "stored"),
    [
        (as_str, "7", ("book:7f7a9288af24f3f2382e261f", "809781dd7e92087a21f018d53a138c19")),
        (as_union, "7", ("book:7f7a9288af24f3f2382e261f", "809781dd7e92087a21f018d53a138c19")),
        (as_any, "7", ("book:7f7a9288af24f3f2382e261f", "809781dd7e92087a21f018d53a138c19")),
        (as_uuid, A_UUID, ("book:0e4ca1cd253292e81ad2d79e", "869bbb1a2135f969d772150c2aa68301")),
        (book, 7, ("book:3606315f0494ef2e972e2958", "d939e79996a36058afa2f3c51b2a91af")),
        (book, "acme", ("book:699c721e525b3b0c4720169d", "3371c5908ec9c3c0ecc4660dc2740e86")),
    ],
)
def test_keys_that_were_stored_earlier_stay(function: Callable[..., None], value: object, stored: object) -> None:
    task = EchoMQ().task(name="book", unique=True, limit=Limit(concurrency=1, key="order_id"))(function)
    assert keys_of(task, value) == stored


@pytest.mark.parametrize(("key", "value"), [("7", 7), ("str:7", 7), (7, "7"), (str(A_UUID), A_UUID), (A_UUID, A_UUID)])
def test_operator_pauses_every_form_of_an_id(test: MemoryApp, key: object, value: object) -> None:
    task, jobs = test.app.task(name="book", limit=Limit(concurrency=1, key="order_id"))(book), test.app.jobs("default")
    jobs.pause_key("book", key)
    job = task.enqueue(value)
    test.drain()
    assert job.status().state is JobState.BLOCKED
    with pytest.raises(InvalidOptionError, match="int:07 or str:07"):
        jobs.pause_key("book", "07")
