"""Makes concurrent steps return in the order in which they first finished, so that a race has the same winner again.

A stored step could return at once. `asyncio.wait(..., return_when=FIRST_COMPLETED)` would then find all steps of a race
finished, whereas the first attempt found only the fastest. Steps therefore return one at a time, in the order of their
records, and the task gets to react to each. The attempt that runs the steps follows the same rule, because two steps
can finish in the same iteration of the event loop.

In a later attempt, a step only calls its function once the stored steps have returned. The task may then cancel the
step, as it does with the loser of a race.

Only steps that have been called take part. A deploy may have removed any other step.
"""

import asyncio
import itertools
from bisect import insort
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from echomq.engine.session.waits import AsyncWaits
from echomq.features.steps.replay import Replay, may_finish_steps
from echomq.protocol.steps.records import NewRecord, Record

_LOOP_ITERATIONS: Final = 20
"""The pause before a step returns. An outcome takes up to three iterations to pass each `gather` or `TaskGroup`."""


class _Waiter(NamedTuple):
    saved_at_ms: int
    number: int
    ticket: int
    wake: asyncio.Event


class _Queue:
    """The steps of one event loop that have an outcome, or are about to get one from the server."""

    def __init__(self) -> None:
        self._tickets = itertools.count()
        self._requests: dict[int, None] = {}  # The tickets of the requests in progress, oldest first.
        self._waiters: list[_Waiter] = []
        self._replayed = 0  # The steps that have, or may be about to find, an outcome of an earlier attempt.
        self._has_caught_up = asyncio.Event()

    @contextmanager
    def request(self) -> Iterator[None]:
        self._requests[ticket := next(self._tickets)] = None
        try:
            yield
        finally:
            del self._requests[ticket]
            self._wake_first()

    @contextmanager
    def hold(self, record: Record) -> Iterator[_Waiter]:
        insort(
            self._waiters, waiter := _Waiter(record.saved_at_ms, record.number, next(self._tickets), asyncio.Event())
        )
        try:
            yield waiter
        finally:
            self._waiters.remove(waiter)
            self._wake_first()

    @contextmanager
    def replay(self) -> Iterator[None]:
        self._replayed += 1
        try:
            yield
        finally:
            self._replayed -= 1
            if not self._replayed:
                self._has_caught_up.set()

    async def wait(self, record: Record, *, is_replayed: bool) -> None:
        with self.replay() if is_replayed else nullcontext(), self.hold(record) as waiter:
            await _wait_until(partial(self._is_next, waiter), waiter.wake)

    async def catch_up(self) -> None:
        await _wait_until(lambda: not self._replayed, self._has_caught_up)

    def _is_next(self, waiter: _Waiter) -> bool:
        # A request that began before the waiter got its outcome may yet bring an earlier outcome.
        return self._waiters[0] is waiter and next(iter(self._requests), waiter.ticket) >= waiter.ticket

    def _wake_first(self) -> None:
        if self._waiters:
            self._waiters[0].wake.set()


async def _wait_until(condition: Callable[[], bool], wake: asyncio.Event) -> None:
    """Return once a condition holds both before and after the task's branches have had time to react."""
    while True:
        while not condition():
            wake.clear()
            await wake.wait()
        for _ in range(_LOOP_ITERATIONS):
            await asyncio.sleep(0)
        if condition():
            return


class AsyncStepOrder:
    """Orders the steps of one attempt. A job needs this once it `is_concurrent`."""

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._queues = WeakKeyDictionary[asyncio.AbstractEventLoop, _Queue]()

    def request(self) -> AbstractContextManager[None]:
        """Hold back other steps during a request that may bring the outcome of the caller's step."""
        return self._find_queue().request()

    def replay(self) -> AbstractContextManager[None]:
        """Hold back the calls of functions while the caller's step waits for the journal."""
        return self._find_queue().replay()

    def hold(self, record: Record) -> AbstractContextManager[object]:
        """Hold back the steps that finished after this outcome."""
        return self._find_queue().hold(record)

    def place_last(self, outcome: NewRecord) -> NewRecord:
        """Return an outcome that will sort after all known outcomes, even within the same millisecond."""
        # An outcome that replaces a record, such as that of a failed call, keeps that record's lower number.
        return replace(outcome, not_before_ms=self._replay.last_saved_ms + (outcome.name in self._replay.steps))

    async def wait(self, record: Record, *, is_replayed: bool) -> None:
        """Wait until the step with this outcome may return. `is_replayed` is for the outcome of an earlier attempt."""
        wait = partial(self._find_queue().wait, record, is_replayed=is_replayed)
        if self._replay.is_undoing:
            # A branch has to pass its stored steps to reach its undos, even if another branch raises meanwhile.
            await AsyncWaits.ignore_cancellation(wait, partial(may_finish_steps, self._replay.attempt))
        else:
            await wait()

    async def catch_up(self) -> None:
        """Wait until the outcomes of earlier attempts have been returned, as far as their steps have been called."""
        if self._replay.attempt.earlier.has_steps and not self._replay.is_undoing:
            await self._find_queue().catch_up()

    def _find_queue(self) -> _Queue:
        if (queue := self._queues.get(loop := asyncio.get_running_loop())) is None:
            queue = self._queues[loop] = _Queue()
        return queue


class SyncStepOrder:
    """Leaves threads unordered, because nothing shows when a thread has reacted to a step's outcome."""

    def __init__(self, _replay: Replay) -> None: ...

    def request(self) -> AbstractContextManager[None]:
        """Do nothing."""
        return nullcontext()

    replay = request

    def hold(self, _record: Record) -> AbstractContextManager[object]:
        """Do nothing."""
        return nullcontext()

    def place_last(self, outcome: NewRecord) -> NewRecord:
        """Return the outcome as it is."""
        return outcome

    def wait(self, _record: Record, *, is_replayed: bool) -> None:
        """Do nothing."""

    def catch_up(self) -> None:
        """Do nothing."""
