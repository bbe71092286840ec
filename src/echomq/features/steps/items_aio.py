"""Reads the items of `Context.iterate` from their source. `iteration.py` decides which of them are unfinished."""

from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.retry import Snooze
from echomq.features.steps.iteration import Iteration, PagedIteration, StreamIteration
from echomq.features.steps.replay import Replay
from echomq.protocol.steps.records import NewRecord

_Selection = AsyncIterator[tuple[Any, NewRecord]]

_SKIP_SLICE_S: Final = 0.002
"""How long a loop skips finished items before it lets the event loop run, and looks for a request to stop."""


def read_items(iteration: Iteration, replay: Replay, is_asked_to_stop: Callable[[], bool]) -> _Selection:
    """Yield the unfinished items, each with the record that finishes it."""
    if isinstance(iteration, StreamIteration):
        return _read_stream(iteration, replay, is_asked_to_stop)
    assert isinstance(iteration, PagedIteration)
    return _read_pages(iteration)


async def _read_pages(iteration: PagedIteration) -> _Selection:
    if (remaining := iteration.query_to_count()) is not None:
        iteration.set_remaining(await remaining.acount())
    while (query := iteration.next_query()) is not None:
        rows = query if isinstance(query, Sequence) else [row async for row in query]
        for selected in iteration.select(rows):
            yield selected


async def _read_stream(iteration: StreamIteration, replay: Replay, is_asked_to_stop: Callable[[], bool]) -> _Selection:
    pause_at = 0.0
    async for item in AsyncWaits.iterate(iteration.items):
        if (finished := iteration.advance(item)) is not None:
            yield item, finished
        elif SYSTEM_CLOCK.monotonic() >= pause_at:
            await AsyncWaits.sleep(0)
            replay.check_stop()
            if is_asked_to_stop():
                raise replay.interrupt(Snooze(0))
            pause_at = SYSTEM_CLOCK.monotonic() + _SKIP_SLICE_S
    iteration.check_end()
