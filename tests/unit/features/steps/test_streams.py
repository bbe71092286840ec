"""`ctx.iterate` over any iterable, and the progress of loops, against the in-memory server."""

import asyncio
import contextlib
import csv
import io
import itertools
import sqlite3
import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from operator import itemgetter
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
import sqlalchemy
from sqlalchemy import orm

from echomq import Context, Fail, JobHandle, JobState, Snooze
from echomq.engine.tasks.progress import ProgressReports
from echomq.errors import InvalidOptionError
from echomq.features.steps.identity import format_content
from echomq.testing import FakeJob, MemoryApp
from tests.support.durable import enqueue, read_all

CSV = "name,plan\nann,pro\nbob,free,extra\nbob,free,extra\ncy\n"
QUERY = "select 1 as n, x'ff' as b union all select 2, null union all select 3, 1.5 union all select 4, 'text'"


@dataclass
class Contact:
    id: int
    tags: set[str]


class Plan(pydantic.BaseModel):
    name: str


class Price(msgspec.Struct):
    amount: Decimal


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)


def read_cursor() -> Iterator[Any]:
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        return iter(connection.execute(QUERY).fetchall())


def read_session(read: Callable[[orm.Session], Iterable[Any]]) -> Iterator[Any]:
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as connection:
        Base.metadata.create_all(connection)
        with orm.Session(connection) as session:
            session.add_all(Account(number=number) for number in range(4))
            return iter(list(read(session)))


SOURCES: dict[str, Callable[[], Iterable[Any]]] = {
    "csv.reader": lambda: csv.reader(io.StringIO(CSV.partition("\n")[2])),
    "csv.DictReader": lambda: csv.DictReader(io.StringIO(CSV)),
    "list without keys": lambda: list(csv.DictReader(io.StringIO(CSV))),
    "lines": lambda: io.BytesIO(b"a\n\xff\n\nb"),
    "enumerate and zip": lambda: enumerate(zip("abcd", itertools.count(0.5))),
    "batches": lambda: ([{"n": n}, {"n": -n}] for n in range(4)),
    "dict keys": lambda: dict.fromkeys("abcd").keys(),
    "dict items": lambda: dict.fromkeys("abcd").items(),
    "objects": lambda: iter([Contact(1, {"a"}), Plan(name="pro"), Price(Decimal(1)), SimpleNamespace(pk=1)]),
    "cursor": read_cursor,
    "SQLAlchemy rows": lambda: read_session(lambda session: session.execute(sqlalchemy.text(QUERY))),
    "SQLAlchemy mappings": lambda: read_session(lambda session: session.execute(sqlalchemy.text(QUERY)).mappings()),
    "SQLAlchemy models": lambda: read_session(lambda session: session.scalars(sqlalchemy.select(Account))),
}


def resume_with(
    jobs: MemoryApp, first: Any, later: Callable[[], Any], **options: Any
) -> tuple[JobHandle[Any], list[Any]]:
    """Finish two of the `first` items, and resume with the `later` items. Return the job and what it has yielded."""
    seen: list[Any] = []

    def body(ctx: Context) -> None:
        for item in ctx.iterate("rows", first if ctx.attempt == 1 else later(), **options):
            if ctx.attempt == 1 and len(seen) == 2:
                raise OSError
            seen.append(item)

    job = enqueue(jobs, body, max_attempts=5)
    assert len(jobs.drain(raise_errors=False)) == 2
    return job, seen


@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_stream_resumes_at_the_item_that_has_failed(jobs: MemoryApp, source: Callable[[], Iterable[Any]]) -> None:
    job, seen = resume_with(jobs, source(), source)
    assert job.status().state is JobState.COMPLETED
    assert len(seen) == 4
    assert format_content(seen, None) == format_content(list(source()), None)


@pytest.mark.parametrize(
    ("later", "cause"),
    [
        ("aXcd", "edited"),
        ("bacd", "reordered"),
        ("Xabcd", "among"),
        ("cd", "filter"),
        ("a", "after 1"),
        ("", "after 0"),
    ],
)
def test_changed_stream_fails_for_good_before_any_item(jobs: MemoryApp, later: str, cause: str) -> None:
    sources = [later]
    job, seen = resume_with(jobs, iter("abcd"), lambda: iter(sources[-1]))
    assert (job.status().state, seen) == (JobState.DEAD, ["a", "b"])
    assert cause in (job.status().error or "")

    sources.append("abXde")  # The unfinished items are free to change.
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.drain()
    assert "".join(seen) == "abXde"


def test_rerun_continues_a_source_that_shrinks(jobs: MemoryApp) -> None:
    unsent = list("abcd")

    def body(ctx: Context) -> None:
        for letter in ctx.iterate("rows", iter(unsent.copy())):
            unsent.remove(letter)
            if letter == "b":
                raise OSError

    job = enqueue(jobs, body, max_attempts=5)
    jobs.drain(raise_errors=False)
    assert (job.status().state, unsent) == (JobState.DEAD, ["c", "d"])
    assert jobs.app.bulk().rerun(job.job_id, from_step="rows").changed == 1
    jobs.drain()
    assert unsent == []


@pytest.mark.parametrize(
    ("first", "later", "expected"),
    [
        (iter("abcd"), list("abcd"), list("abcd")),
        (iter(range(4)), range(4), [0, 1, 2, 3]),
        (iter("abcd"), list("cd"), None),
        (list("abcd"), iter("cdab"), None),
        (range(4), iter([2, 3, 0, 1]), None),
    ],
    ids=["stream to list", "stream to range", "stream to other list", "list to stream", "range to stream"],
)
def test_change_of_kind_never_skips_other_items(jobs: MemoryApp, first: Any, later: Any, expected: Any) -> None:
    job, seen = resume_with(jobs, first, lambda: later)
    if expected is None:
        assert (job.status().state, len(seen)) == (JobState.DEAD, 2)
    else:
        assert (job.status().state, seen) == (JobState.COMPLETED, expected)


def test_kind_can_change_until_an_item_has_finished(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> list[str]:
        for _ in ctx.iterate("rows", ["a"]) if ctx.attempt == 1 else ():
            raise Snooze(0)
        return read_all(ctx.iterate("rows", iter("ab")))

    job = enqueue(jobs, body)
    jobs.drain()
    assert job.result(0) == ["a", "b"]


@pytest.mark.parametrize(("key", "expected"), [(itemgetter("id"), [0, 1, 2]), (None, [0, 1])], ids=["key", "content"])
def test_only_a_key_lets_the_rest_of_a_finished_item_change(jobs: MemoryApp, key: Any, expected: list[int]) -> None:
    def read(state: str) -> Iterator[dict[str, object]]:
        return ({"id": number, "state": state} for number in range(3))

    _, seen = resume_with(jobs, read("new"), lambda: read("sent"), key=key)
    assert [row["id"] for row in seen] == expected


def test_async_stream_is_identified_before_the_body_changes_it_and_stores_no_item(jobs: MemoryApp) -> None:
    seen: list[str] = []

    async def read() -> AsyncIterator[dict[str, str]]:
        for name in ("ann@example.com", "bob@example.com", "cy@example.com"):
            yield {"name": name}

    async def body(ctx: Context) -> None:
        async for row in ctx.aiterate("rows", read()):
            name = row.pop("name")
            await ctx.astep(f"step {name[0]}", seen.append, name[0])
            await ctx.asleep(f"nap {name[0]}", 1)

    job = enqueue(jobs, body)
    jobs.run_for(2)
    # Jobs in progress have such a value, so it must never change.
    assert job.status().journal.steps[0].value == b"digest 2 423c768455aa6ab333b9ffde74c33163"
    jobs.run_for(2)
    assert (job.status().state, seen) == (JobState.COMPLETED, ["a", "b", "c"])


def test_error_of_the_source_repeats_no_item(jobs: MemoryApp) -> None:
    seen: list[int] = []

    def read(end: int) -> Iterator[int]:
        yield from range(end)
        if end < 30:
            raise OSError

    enqueue(jobs, lambda ctx: seen.extend(n for n in ctx.iterate("rows", read(10 * ctx.attempt))), max_attempts=2)
    jobs.drain(raise_errors=False)
    assert seen == [*range(30)]


def test_format_of_items_is_fixed() -> None:
    item = {
        "b": ({"é", "a"}, frozenset({2, 1}), b"\xff", 1.0, True, None, "1", 1),
        None: [Decimal("1.50"), UUID(int=1), datetime(2030, 1, 1, tzinfo=UTC), PurePosixPath("/a")],
        "a": Contact(1, set()),
    }
    assert format_content(item, None) == (
        r"{'a':{'id':1,'tags':{}},'b':[{'\xe9','a'},{1,2},xff,1.0,True,None,'1',1],"
        "None:['1.50','00000000-0000-0000-0000-000000000001','2030-01-01 00:00:00+00:00','/a']}"
    )


class AsyncOnly:
    def __aiter__(self) -> Any:
        raise NotImplementedError


CYCLE: list[object] = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    ("items", "key", "cure"),
    [
        ({1, 2}, None, "sorted(items)"),
        ([object()], None, "key="),
        ([CYCLE], None, "key="),
        ([{"name": "ann"}], lambda row: row.get("id"), "key of an item"),
        (AsyncOnly(), None, "aiterate"),
        (None, None, "iterable"),
    ],
    ids=["set", "object", "cycle", "key is None", "async", "not iterable"],
)
def test_refusal_names_the_cure_and_is_not_retried(jobs: MemoryApp, items: Any, key: Any, cure: str) -> None:
    job = enqueue(jobs, lambda ctx: [pytest.fail("yielded") for _ in ctx.iterate("a", items, key=key)], max_attempts=5)
    assert len(jobs.drain(raise_errors=False)) == 1
    assert job.status().state is JobState.DEAD
    assert cure in (job.status().error or "")
    with pytest.raises(InvalidOptionError):
        read_all(FakeJob().context.iterate("a", items, key=key))


def test_changed_stream_is_fatal_even_if_the_task_catches_the_error(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> None:
        with contextlib.suppress(Fail):
            for item in ctx.iterate("rows", iter([ctx.attempt, 0])):
                if not item:
                    raise Snooze(0)

    job = enqueue(jobs, body)
    jobs.drain(raise_errors=False)
    assert job.status().state is JobState.DEAD


def test_long_list_resumes_as_a_stream(jobs: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.features.steps.sources.MAX_KEYED_ITEMS", 3)
    assert resume_with(jobs, list("abcd"), lambda: list("abcde"))[1] == list("abcde")


@pytest.mark.extended
def test_memory_does_not_grow_with_a_stream(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> int:
        rows = ctx.iterate("rows", iter(range(50_001)))
        sizes = [tracemalloc.get_traced_memory()[0] for number in rows if number in (10_000, 50_000)]
        return sizes[1] - sizes[0]

    job = enqueue(jobs, body)
    tracemalloc.start()
    try:
        jobs.drain()
    finally:
        tracemalloc.stop()
    assert job.result(0) < 400_000


def test_event_loop_runs_while_finished_items_are_skipped(jobs: MemoryApp) -> None:
    async def body(ctx: Context) -> bool:
        turn = asyncio.Event()

        def read() -> Iterator[int]:
            asyncio.get_running_loop().call_soon(turn.set)
            yield from range(3)

        async for number in ctx.aiterate("rows", read()):
            if ctx.attempt > 1:
                break
            if number == 2:
                raise Snooze(0)
        return turn.is_set()

    job = enqueue(jobs, body)
    jobs.drain()
    assert job.result(0)


@pytest.fixture
def fractions(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Make loops report after every item, and collect the fractions that they send."""
    sent: list[float] = []
    encode = ProgressReports.report_iteration

    def record(reports: ProgressReports, fraction: float) -> bytes | None:
        if (report := encode(reports, fraction)) is not None:
            sent.append(msgspec.json.decode(report)["fraction"])
        return report

    monkeypatch.setattr(ProgressReports, "report_iteration", record)
    monkeypatch.setattr("echomq.features.steps.iteration._SAVE_INTERVAL_S", 0)
    monkeypatch.setattr("echomq.features.steps.sync._PROGRESS_INTERVAL_S", 0)
    return sent


@pytest.mark.parametrize(
    ("source", "total", "expected"),
    [
        (lambda: list("abcd"), None, [0.25, 0.5, 0.75, 1, 1]),
        (lambda: range(9, 1, -2), None, [0.25, 0.5, 0.75, 1, 1]),
        (lambda: dict.fromkeys("abcd").items(), None, [0.25, 0.5, 0.75, 1, 1]),
        (lambda: iter("abcd"), 8, [0.125, 0.25, 0.375, 0.5, 1]),
        (lambda: iter("abcd"), 2, [0.5, 1, 1, 1, 1]),
        (lambda: iter("abcd"), 0, [1]),
        (lambda: iter("abcd"), None, []),
    ],
    ids=["list", "range", "view", "total too high", "total too low", "zero", "unknown"],
)
def test_progress_continues_in_the_next_attempt_and_ends_at_one(
    jobs: MemoryApp, fractions: list[float], source: Any, total: int | None, expected: list[float]
) -> None:
    resume_with(jobs, source(), source, total=total)
    assert fractions == expected


def test_outer_loop_reports_and_each_consecutive_loop_starts_again(jobs: MemoryApp, fractions: list[float]) -> None:
    def body(ctx: Context) -> None:
        for outer in ctx.iterate("outer", "ab"):
            read_all(ctx.iterate(f"inner {outer}", "xyz"))
        read_all(ctx.iterate("next", "abcd"))

    enqueue(jobs, body)
    jobs.drain()
    assert fractions == [0.5, 1, 1, 0.25, 0.5, 0.75, 1, 1]


@pytest.mark.parametrize(("own", "shown"), [(None, 0.5), (0.1, 0.1)])
def test_reports_of_the_task_and_the_loop_keep_each_other(
    jobs: MemoryApp, fractions: list[float], own: float | None, shown: float
) -> None:
    def body(ctx: Context) -> None:
        for letter in ctx.iterate("rows", "ab"):
            if letter == "b":
                ctx.sleep("nap", 1)
            ctx.progress(own, "importing", {"last": letter})

    job = enqueue(jobs, body)
    jobs.drain()
    status = job.status()
    assert (status.fraction, status.message, status.data) == (shown, "importing", {"last": "a"})
    assert fractions == ([] if own else [0.5])


@pytest.mark.parametrize(("own", "expected"), [(0, [0.5, 1, 1]), (0.1, [])])
def test_loop_leaves_the_bar_to_a_task_that_reports_its_own_stages(
    jobs: MemoryApp, fractions: list[float], own: float, expected: list[float]
) -> None:
    def body(ctx: Context) -> None:
        ctx.progress(own, "fetching")
        read_all(ctx.iterate("files", "ab"))
        ctx.progress(0.5, "converting")
        read_all(ctx.iterate("pages", "abcd"))

    job = enqueue(jobs, body)
    jobs.drain()
    assert (fractions, job.status().fraction) == (expected, 0.5)
