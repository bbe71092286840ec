"""`chunk_size`, and the refusal of code that reads ahead in a loop."""

import contextlib
import gc
import io
from collections.abc import Callable, Iterator
from itertools import batched, chain, islice, pairwise, zip_longest
from typing import Any

import click
import pytest
from rich.progress import track

from echomq import Context, JobState
from echomq.errors import InvalidOptionError
from echomq.testing import FakeJob, MemoryApp
from tests.support.durable import enqueue, read_all


@pytest.mark.parametrize("source", [list, iter, lambda items: items], ids=["list", "stream", "range"])
@pytest.mark.parametrize("is_async", [False, True])
def test_failed_chunk_is_repeated_whole(jobs: MemoryApp, source: Any, is_async: bool) -> None:
    seen: list[list[int]] = []

    def visit(ctx: Context, chunk: list[int]) -> None:
        if len(seen) == 2 * ctx.attempt - 1:
            raise OSError
        seen.append(chunk)

    def function(ctx: Context) -> None:
        for chunk in ctx.iterate("users", source(range(550)), chunk_size=100):
            visit(ctx, chunk)

    async def coroutine(ctx: Context) -> None:
        async for chunk in ctx.aiterate("users", source(range(550)), chunk_size=100):
            visit(ctx, chunk)

    enqueue(jobs, coroutine if is_async else function, max_attempts=2)
    assert len(jobs.drain(raise_errors=False)) == 4
    assert seen == [list(chunk) for chunk in batched(range(550), 100, strict=False)]


async def test_fake_job_yields_chunks() -> None:
    ctx = FakeJob().context
    assert read_all(ctx.iterate("a", "abc", chunk_size=2)) == [["a", "b"], ["c"]]
    assert [chunk async for chunk in ctx.aiterate("b", "abc", chunk_size=2)] == [["a", "b"], ["c"]]
    with pytest.raises(InvalidOptionError):
        ctx.iterate("c", "abc", chunk_size=0)


def after_a_collection(items: Iterator[int]) -> Any:
    chunks = batched(items, 2, strict=False)
    gc.collect(1)
    return chunks


READERS: dict[str, Callable[[Iterator[int]], Any]] = {
    "batched": lambda items: batched(items, 100, strict=False),
    "batched wrappers": lambda items: batched(enumerate(filter(None, (n + 1 for n in items))), 100, strict=False),
    "after a collection": after_a_collection,
    "batched chain": lambda items: batched(chain(items), 100, strict=False),
    "batched generator": lambda items: batched(with_closing(items), 100, strict=False),
    "batched progress bar": lambda items: batched(track(iter(items), disable=True), 100, strict=False),
    "pairwise": pairwise,
    "zip": lambda items: zip(items, items, strict=False),
    "zip_longest": lambda items: zip_longest(*[items] * 100),
    "list": list,
    "sorted": sorted,
    "unpacking": lambda items: [*items],
}


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_reading_ahead_is_refused_before_the_first_item(jobs: MemoryApp, read: Any) -> None:
    job = enqueue(jobs, lambda ctx: next(iter(read(ctx.iterate("users", range(500))))), max_attempts=5)
    assert len(jobs.drain(raise_errors=False)) == 1
    assert (job.status().state, job.status().journal.steps) == (JobState.DEAD, ())
    assert "chunk_size=" in (job.status().error or "")


def with_click(items: Iterator[int]) -> Iterator[int]:
    with click.progressbar(items, file=io.StringIO()) as bar:
        yield from bar


def with_closing(items: Any) -> Iterator[int]:
    with contextlib.closing(items):
        yield from items


WRAPPERS: dict[str, Callable[[Iterator[int]], Any]] = {
    "enumerate": lambda items: (item for _, item in enumerate(items)),
    "filter": lambda items: filter(None, items),
    "islice": lambda items: islice(items, 9),
    "zip": lambda items: (item for item, _ in zip(items, batched(range(99), 2, strict=False), strict=False)),
    "zip of an expression": lambda items: (item for item, _ in zip((n for n in items), "abc", strict=False)),
    "rich": lambda items: track(iter(items), disable=True),
    "click": with_click,
    "closing": with_closing,
}


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
def test_wrapper_that_takes_one_item_at_a_time_resumes(jobs: MemoryApp, wrap: Any) -> None:
    seen: list[int] = []

    def body(ctx: Context) -> None:
        for item in wrap(ctx.iterate("users", [1, 2, 3])):
            if (item, ctx.attempt) == (2, 1):
                raise OSError
            seen.append(item)

    enqueue(jobs, body, max_attempts=2)
    jobs.drain(raise_errors=False)
    assert seen == [1, 2, 3]
