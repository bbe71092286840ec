"""Waiting for the ends of jobs in asyncio: one hub for each event loop, and one connection that it hears over.

Waiting for the ends of jobs in one event loop: all that are awaited there are asked about together.

    end_of ──► asked about with all that came in the same turn (watch_many), which leaves our name in the jobs' rows
           ◄── a message to our channel when the job ends, or the answer itself

The channel is listened to before the question is asked, so that no end falls in between. A link that was lost may have
lost messages: then all are asked about again. So they are every half minute, since a message can be lost otherwise:
another speaker ends a job without a word. Where no messages can be had, for want of RESP3 or of a right, asking goes on
in short intervals instead.

One task of the loop does this. It lives as long as somebody waits.
"""

import asyncio
import contextvars
import logging
import secrets
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from echomq.client._async.base import AsyncCallExecutor
from echomq.client.connections import AsyncConnectionManager
from echomq.client.results.common import (
    MAX_PIPELINED_CALLS,
    MAX_POLL_INTERVAL_S,
    MIN_POLL_INTERVAL_S,
    RECHECK_INTERVAL_S,
    TerminalState,
    corrupt_job_error,
    is_transient,
    parse_notification,
)
from echomq.connector.aio.pubsub import Ears, OnMessage
from echomq.errors import EchoMQError, RequiresResp3Error, ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import Corrupt, Waiting
from echomq.protocol.transitions.results import get_result, watch_many

__all__ = ["AioResults", "AsyncResultWaiter"]


_log: Final = logging.getLogger("echomq.results")


class _WatchedJob:
    """One job, and who waits for its end."""

    __slots__ = ("futures", "job_id", "keys")

    def __init__(self, keys: QueueKeys, job_id: JobId) -> None:
        self.keys = keys
        self.job_id = job_id
        self.futures: list[asyncio.Future[TerminalState]] = []

    def resolve(self, end: TerminalState) -> None:
        for future in self.futures:
            if not future.done():
                future.set_result(end)

    def fail(self, error: BaseException) -> None:
        for future in self.futures:
            if not future.done():
                future.set_exception(error)

    def cancel(self) -> None:
        for future in self.futures:
            future.cancel()


_JobKey = tuple[str, JobId]


class AsyncResultWaiter:
    """Those who wait in one event loop."""

    def __init__(self, executor: AsyncCallExecutor, ears: Ears) -> None:
        self._executor = executor
        self._ears = ears
        self._listener = secrets.token_urlsafe(12)
        self._watched: dict[_JobKey, _WatchedJob] = {}
        self._unchecked: dict[_JobKey, _WatchedJob] = {}
        self._channels: dict[str, tuple[bytes, OnMessage]] = {}
        self._generation = 0
        self._use_polling = False
        self._recheck_at = 0.0
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def wait(self, keys: QueueKeys, job_id: JobId) -> TerminalState:
        """Wait until a job has ended. Raises what asking can raise, but for what will pass."""
        place = (keys.queue, job_id)
        awaited = self._watched.get(place)
        if awaited is None:
            awaited = self._watched[place] = self._unchecked[place] = _WatchedJob(keys, job_id)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[TerminalState] = loop.create_future()
        awaited.futures.append(future)
        self._changed.set()
        if self._task is None:
            # In a context of its own: it serves all who wait, and not only who came first.
            self._task = loop.create_task(self._run(), name="echomq results", context=contextvars.Context())
        try:
            return await future
        finally:
            self._remove_waiter(place, awaited, future)

    def _remove_waiter(self, place: _JobKey, awaited: _WatchedJob, future: "asyncio.Future[TerminalState]") -> None:
        awaited.futures.remove(future)
        if not awaited.futures and self._watched.get(place) is awaited:
            del self._watched[place]
            self._unchecked.pop(place, None)
            if not self._watched:
                self._changed.set()

    # --- the task ---------------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        self._ears.add_on_lost(self._changed.set)
        try:
            pause_s = MIN_POLL_INTERVAL_S
            while self._watched:
                is_news = self._changed.is_set()
                self._changed.clear()
                is_well = await self._refresh()
                pause_s = (
                    MIN_POLL_INTERVAL_S
                    if is_well and (is_news or not self._use_polling)
                    else min(pause_s * 2, MAX_POLL_INTERVAL_S)
                )
                await self._sleep(pause_s, is_well=is_well)
        except asyncio.CancelledError:
            for awaited in list(self._watched.values()):
                awaited.cancel()
            raise
        except Exception as error:
            for awaited in list(self._watched.values()):
                awaited.fail(error)
        finally:
            self._ears.drop_on_lost(self._changed.set)
            self._task = None

    async def _refresh(self) -> bool:
        """Listen, and ask about whatever is due; False when the link failed us and it is to be tried again."""
        try:
            await self._subscribe()
            now = asyncio.get_running_loop().time()
            if self._use_polling or now >= self._recheck_at:
                self._unchecked.update(self._watched)
                self._recheck_at = now + RECHECK_INTERVAL_S
            while self._unchecked:
                await self._check_jobs()
        except EchoMQError as error:
            if not is_transient(error):
                raise
            return False
        return True

    async def _sleep(self, pause_s: float, *, is_well: bool) -> None:
        """Wait for news, or until it is time to ask again. After a failure wait a little whatever comes."""
        if not is_well:
            await asyncio.sleep(pause_s)
            return
        until = asyncio.get_running_loop().time() + pause_s if self._use_polling else self._recheck_at
        try:
            async with asyncio.timeout_at(until):
                await self._changed.wait()
        except TimeoutError:
            pass

    async def _subscribe(self) -> None:
        """Hear of all queues that somebody waits for a job of. What a new link may have missed becomes due."""
        if self._use_polling:
            return
        for awaited in self._unchecked.values():
            keys = awaited.keys
            if keys.queue not in self._channels:
                channel = self._channels[keys.queue] = (
                    keys.done(self._listener),
                    partial(self._handle_message, keys.queue),
                )
                self._ears.add(*channel)
        try:
            link = await self._ears.listen()
        except (RequiresResp3Error, ServerError) as error:
            if is_transient(error):
                raise
            self._use_polling = True
            _log.warning("results are asked for in short intervals, since the server tells of none: %s", error)
            return
        if link != self._generation:
            self._generation = link
            self._unchecked.update(self._watched)

    async def _check_jobs(self) -> None:
        """Ask about those that are due, as many as fit into one round trip."""
        asked = self._next_batches()
        if self._use_polling:
            answers = await self._executor.run_all([get_result(each.keys, each.job_id) for (each,) in asked])
            self._apply_verdicts(
                asked, [answer if isinstance(answer, EchoMQError) else (answer,) for answer in answers]
            )
            return
        calls = [watch_many(part[0].keys, self._listener, [each.job_id for each in part]) for part in asked]
        self._apply_verdicts(asked, await self._executor.run_all(calls))

    def _next_batches(self) -> list[list[_WatchedJob]]:
        """Return what is due, by the calls that ask about it."""
        by_queue: defaultdict[str, list[_WatchedJob]] = defaultdict(list)
        for (queue, _), awaited in self._unchecked.items():
            by_queue[queue].append(awaited)
        size = 1 if self._use_polling else MAX_BATCH_SIZE
        parts = [some[at : at + size] for some in by_queue.values() for at in range(0, len(some), size)]
        return parts[: MAX_BATCH_SIZE if self._use_polling else MAX_PIPELINED_CALLS]

    def _apply_verdicts(
        self,
        asked: Sequence[Sequence[_WatchedJob]],
        answers: Sequence[Sequence[TerminalState | Waiting | Corrupt] | EchoMQError],
    ) -> None:
        """Tell the answers. What was not answered stays due. Raises an error that will pass."""
        passing: EchoMQError | None = None
        for part, answer in zip(asked, answers, strict=True):
            if not isinstance(answer, EchoMQError):
                for awaited, said in zip(part, answer, strict=False):
                    self._apply_verdict(awaited, said)
            elif is_transient(answer):
                passing = answer
            else:
                for awaited in part:
                    self._unwatch(awaited).fail(answer)
        if passing is not None:
            raise passing

    def _apply_verdict(self, awaited: _WatchedJob, said: TerminalState | Waiting | Corrupt) -> None:
        if isinstance(said, Waiting):
            place = (awaited.keys.queue, awaited.job_id)
            if self._unchecked.get(place) is awaited:
                del self._unchecked[place]
        elif isinstance(said, Corrupt):
            self._unwatch(awaited).fail(corrupt_job_error(awaited.keys, awaited.job_id))
        else:
            self._unwatch(awaited).resolve(said)

    def _unwatch(self, awaited: _WatchedJob) -> _WatchedJob:
        """Forget a job whose waiters are told now: who comes from here on asks anew, since nobody tells it twice."""
        place = (awaited.keys.queue, awaited.job_id)
        for known in (self._watched, self._unchecked):
            if known.get(place) is awaited:
                del known[place]
        if not self._watched:
            self._changed.set()
        return awaited

    def _handle_message(self, queue: str, message: bytes) -> None:
        """Take a message: how a job ended, or that it did, and has to be asked about."""
        told = parse_notification(message)
        if told is None:
            return
        place = (queue, told if isinstance(told, JobId) else told.job_id)
        awaited = self._watched.get(place)
        if awaited is None:
            return
        if isinstance(told, JobId):
            self._unchecked[place] = awaited
            self._changed.set()
        else:
            self._unwatch(awaited).resolve(told)


class AioResults:
    """Waits for ends of jobs, in any number of event loops."""

    def __init__(self, link: AsyncConnectionManager) -> None:
        self._link = link
        self._by_loop: dict[asyncio.AbstractEventLoop, tuple[Ears, AsyncResultWaiter]] = {}

    async def wait(self, keys: QueueKeys, job_id: JobId) -> TerminalState:
        """Wait until a job has ended. A lost link is waited out; raises whatever else asking can raise.

        A caller that is cancelled leaves the others waiting.
        """
        _, hub = self._of_loop()
        return await hub.wait(keys, job_id)

    async def looked_at(self, keys: QueueKeys, jobs: Sequence[JobId]) -> list[TerminalState | Waiting | EchoMQError]:
        """Return how jobs of a queue have ended, or that they have not, in one round trip; one answer for each."""
        return await self._link.run_all([get_result(keys, job) for job in jobs])

    def ears(self) -> Ears:
        """Return what the running loop hears with."""
        ears, _ = self._of_loop()
        return ears

    def reopen(self) -> None:
        """Begin anew, after the link was closed and opened again."""
        self._by_loop = {}

    @contextmanager
    def replaced(self) -> Iterator[None]:
        """Begin anew in the block, with another server, and go on afterwards as before it."""
        before, self._by_loop = self._by_loop, {}
        try:
            yield
        finally:
            self._by_loop = before

    def _of_loop(self) -> tuple[Ears, AsyncResultWaiter]:
        loop = asyncio.get_running_loop()
        found = self._by_loop.get(loop)
        if found is not None:
            return found
        for ended in [each for each in tuple(self._by_loop) if each.is_closed()]:
            self._by_loop.pop(ended, None)
        ears = Ears(self._link.listening)
        return self._by_loop.setdefault(loop, (ears, AsyncResultWaiter(self._link, ears)))
