"""Hears who wishes that a running job ends, and has it ended.

One subscription serves all queues of a worker. A message says which job; what was published while nobody listened, at
the start and after a lost link, is asked for by `revisit` of all that runs. Where messages cannot be had (a server with
RESP2 only, a user without the right to the channel) that is asked again and again instead, while something runs.

A message may be here before the answer that brought its job: one that is not known yet is looked for a few times more.
And it may cross the ending of a run that put its job off: that job is made ready, so that its next claim buries it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, Protocol

import msgspec

from echomq.drivers.aio_subscription import AioSubscription
from echomq.drivers.message import Message
from echomq.errors import Closed, EchoMQError, RequiresResp3, ServerError
from echomq.ids import JobId
from echomq.jobs import Jobs
from echomq.records import Revisited
from echomq.worker.hold import Hold
from echomq.worker.judge import is_of_cancel
from echomq.worker.log import LOG
from echomq.worker.repeats import Repeats
from echomq.worker.service import Service, is_final

__all__ = ["Cancels", "Running", "Wishes"]

_LOOK_MS: Final = 1_000
_WAIT_MS: Final = 5_000
_LOOKED_FOR_AFTER_S: Final = (0.05, 0.5, 2.0)
_WAITING_MAX: Final = 10_000


class Running(Protocol):
    """Who runs jobs."""

    @property
    def running(self) -> Mapping[Hold, None]:
        """What runs now."""
        ...

    @property
    def waiting(self) -> Mapping[Hold, None]:
        """What waits for a slot."""
        ...

    def cancelled(self, hold: Hold, reason: str) -> None:
        """End a run, or what waits, since somebody wishes it."""
        ...


class _Event(msgspec.Struct):
    event: str
    job: str
    reason: str = ""


_read: Final = msgspec.json.Decoder(_Event).decode


class Wishes:
    """The wishes about the running jobs of one queue. `put_off` has the last jobs that this worker has scheduled."""

    def __init__(self, jobs: Jobs, runner: Running, put_off: Iterable[JobId] = ()) -> None:
        self._put_off = put_off
        self._jobs = jobs
        self._runner = runner
        self._loop = asyncio.get_running_loop()
        self._fresh: dict[JobId, str] = {}
        self._missed: set[JobId] = set()
        self._waiting = 0

    @property
    def channel(self) -> bytes:
        """Where they are published."""
        return self._jobs.keys.cancels

    @property
    def has_missed(self) -> bool:
        """Whether there is something to follow up."""
        return bool(self._missed)

    def heard(self, payload: bytes) -> None:
        """Take a message. One that is of somebody else's making is passed over."""
        try:
            event = _read(payload)
            job = JobId.parse(event.job)
        except (msgspec.MsgspecError, EchoMQError) as error:
            LOG.debug("queue %s: a message of %r is no wish: %s", self._jobs.queue, self.channel, error)
            return
        if event.event != "cancel" or job in self._fresh:
            return
        if self._waiting >= _WAITING_MAX:
            LOG.warning("queue %s: so many jobs are cancelled at once that %s is passed over", self._jobs.queue, job)
            return
        self._waiting += 1
        self._fresh[job] = event.reason
        if len(self._fresh) == 1:
            self._loop.call_soon(self._apply_fresh)

    async def look(self) -> None:
        """Ask about all that runs or waits. Raises what a call can raise."""
        holds = [hold for hold in self._held() if not hold.is_ended]
        if not holds:
            return
        answers = await self._jobs.revisit([hold.job for hold in holds])
        for hold, answer in zip(holds, answers, strict=True):
            if isinstance(answer, Revisited) and answer.cancel is not None:
                self._end(hold, answer.cancel)

    async def follow_up(self) -> None:
        """Make those ready that were put off although they are to end. Raises what a call can raise."""
        if not self._missed:
            return
        missed, self._missed = self._missed, set()
        for answer in await self._jobs.revisit(list(missed)):
            if isinstance(answer, Revisited) and answer.cancel is not None:
                await self._jobs.promote_now(answer.job)

    def _apply_fresh(self) -> None:
        fresh, self._fresh = self._fresh, {}
        self._apply(fresh, 0)

    def _apply(self, wished: dict[JobId, str], times: int) -> None:
        """End what runs or waits of these. The others are looked for a few times more."""
        self._waiting -= len(wished)
        # A later attempt asks for itself as it begins, and may be of a job that was dead and retried since.
        held = (hold for hold in self._held() if not hold.is_ended and (not times or hold.token == 1))
        found = [hold for hold in held if hold.job in wished]
        for hold in found:
            self._end(hold, wished[hold.job])
        left = wished.keys() - {hold.job for hold in found}
        self._missed |= left.intersection(self._put_off)
        if left and times < len(_LOOKED_FOR_AFTER_S):
            self._waiting += len(left)
            rest = {job: wished[job] for job in left}
            self._loop.call_later(_LOOKED_FOR_AFTER_S[times], self._apply, rest, times + 1)

    def _held(self) -> Mapping[Hold, None]:
        return {**self._runner.running, **self._runner.waiting} if self._runner.waiting else self._runner.running

    def _end(self, hold: Hold, reason: str) -> None:
        if hold in self._held() and not hold.is_ended and not is_of_cancel(hold.told or ""):
            LOG.debug("queue %s: %r is told to end, since it is cancelled: %s", self._jobs.queue, hold, reason)
            self._runner.cancelled(hold, reason)


class Cancels(Service):
    """Listens for all queues of a worker. `new_subscription` connects."""

    def __init__(self, wishes: Iterable[Wishes], new_subscription: Callable[[], Awaitable[AioSubscription]]) -> None:
        super().__init__("cancels")
        self._by_channel = {each.channel: each for each in wishes}
        self._new_subscription = new_subscription
        self._repeats = Repeats()

    async def _serve(self) -> None:
        while not self.is_stopping:
            try:
                async with await self._new_subscription() as messages:
                    await self._listen(messages)
            except (RequiresResp3, ServerError) as error:
                self._tell("running jobs are asked about instead, since messages cannot be had", error)
                await self._look_again_and_again()
            except EchoMQError as error:
                if is_final(error):
                    return  # the loops that cannot do without the link raise it
                self._tell("nobody hears for now who wishes that jobs end", error)
                await self._pause(_LOOK_MS)
            except Exception:  # a bug must not end it in silence, nor take the worker down
                LOG.exception("listening for wishes that jobs end has failed, and begins again")
                await self._pause(_WAIT_MS)

    async def _listen(self, messages: AioSubscription) -> None:
        """Hand on messages until told to stop, and ask about what may have been missed."""
        seen = -1
        stop = asyncio.create_task(self._stopping.wait())
        message: asyncio.Task[Message] | None = None
        try:
            while not self.is_stopping:
                if messages.gaps != seen and await self._ask(Wishes.look):
                    seen = messages.gaps
                message = message or asyncio.create_task(_next(messages))
                waits: set[asyncio.Task[Any]] = {message, stop}
                await asyncio.wait(waits, timeout=_LOOK_MS / 1000, return_when=asyncio.FIRST_COMPLETED)
                if message.done():
                    heard, message = message.result(), None
                    if heard.channel in self._by_channel:
                        self._by_channel[heard.channel].heard(heard.payload)
                if any(each.has_missed for each in self._by_channel.values()):
                    await self._ask(Wishes.follow_up)
        except Closed:
            return
        finally:
            waiting = [each for each in (stop, message) if each is not None]
            for each in waiting:
                each.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    async def _look_again_and_again(self) -> None:
        until_s = asyncio.get_running_loop().time() + 60  # then the server may have become another
        while not self.is_stopping and asyncio.get_running_loop().time() < until_s:
            await self._ask(Wishes.look)
            await self._pause(_WAIT_MS)

    async def _ask(self, ask: Callable[[Wishes], Awaitable[None]]) -> bool:
        try:
            for wishes in self._by_channel.values():
                await ask(wishes)
        except EchoMQError as error:
            if is_final(error):
                raise
            self._tell("whether running jobs are to end is asked again", error)
            return False
        self._repeats.over()
        return True

    def _tell(self, what: str, error: EchoMQError) -> None:
        level = logging.WARNING if self._repeats.is_loud(f"{type(error).__name__} {error}") else logging.DEBUG
        LOG.log(level, "%s: %s", what, error)


async def _next(messages: AioSubscription) -> Message:
    """Return the next message. Raises `Closed`: a StopAsyncIteration cannot leave a task."""
    async for message in messages:
        return message
    raise Closed("this subscription was closed")
