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
from typing import Final, Protocol

import msgspec

from echomq._utils.aio import wait_event
from echomq._utils.log_throttle import LogThrottle
from echomq.client._async.jobs import AsyncJobs
from echomq.connector.aio.pubsub import AsyncPubSub
from echomq.errors import EchoMQError, RequiresResp3Error, ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.records import AttemptInfo
from echomq.worker.job import ActiveJob
from echomq.worker.log import LOG
from echomq.worker.outcome import is_cancellation
from echomq.worker.service import Service, is_fatal

__all__ = ["CancellationListener", "CancellationTracker", "_Cancellable"]

_CHECK_INTERVAL_MS: Final = 1_000
_POLL_INTERVAL_MS: Final = 5_000
_STOP_TIMEOUT_MS: Final = 1_000
_RECHECK_DELAYS_S: Final = (0.05, 0.5, 2.0)
_MAX_PENDING: Final = 10_000


class _Cancellable(Protocol):
    """Who runs jobs."""

    @property
    def running(self) -> Mapping[ActiveJob, None]:
        """What runs now."""
        ...

    @property
    def waiting(self) -> Mapping[ActiveJob, None]:
        """What waits for a slot."""
        ...

    def handle_cancellation(self, hold: ActiveJob, reason: str) -> None:
        """End a run, or what waits, since somebody wishes it."""
        ...


class _Event(msgspec.Struct):
    event: str
    job: str
    reason: str = ""


_read: Final = msgspec.json.Decoder(_Event).decode


class CancellationTracker:
    """The wishes about the running jobs of one queue. `put_off` has the last jobs that this worker has scheduled."""

    def __init__(self, jobs: AsyncJobs, runner: _Cancellable, put_off: Iterable[JobId] = ()) -> None:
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

    def handle_message(self, payload: bytes) -> None:
        """Take a message. One that is of somebody else's making is passed over."""
        try:
            event = _read(payload)
            job = JobId.parse(event.job)
        except (msgspec.MsgspecError, EchoMQError) as error:
            LOG.debug("queue %s: a message of %r is no wish: %s", self._jobs.queue, self.channel, error)
            return
        if event.event != "cancel" or job in self._fresh:
            return
        if self._waiting >= _MAX_PENDING:
            LOG.warning("queue %s: so many jobs are cancelled at once that %s is passed over", self._jobs.queue, job)
            return
        self._waiting += 1
        self._fresh[job] = event.reason
        if len(self._fresh) == 1:
            self._loop.call_soon(self._apply_fresh)

    async def poll(self) -> None:
        """Ask about all that runs or waits. Raises what a call can raise."""
        holds = [hold for hold in self._held() if not hold.is_resolved]
        if not holds:
            return
        answers = await self._jobs.get_attempt_info([hold.job_id for hold in holds])
        for hold, answer in zip(holds, answers, strict=True):
            if isinstance(answer, AttemptInfo) and answer.cancel_reason is not None:
                self._end(hold, answer.cancel_reason)

    async def promote_missed(self) -> None:
        """Make those ready that were put off although they are to end. Raises what a call can raise."""
        if not self._missed:
            return
        missed, self._missed = self._missed, set()
        for answer in await self._jobs.get_attempt_info(list(missed)):
            if isinstance(answer, AttemptInfo) and answer.cancel_reason is not None:
                await self._jobs.promote_now(answer.job_id)

    def _apply_fresh(self) -> None:
        fresh, self._fresh = self._fresh, {}
        self._apply(fresh, 0)

    def _apply(self, wished: dict[JobId, str], times: int) -> None:
        """End what runs or waits of these. The others are looked for a few times more."""
        self._waiting -= len(wished)
        # A later attempt asks for itself as it begins, and may be of a job that was dead and retried since.
        held = (hold for hold in self._held() if not hold.is_resolved and (not times or hold.token == 1))
        found = [hold for hold in held if hold.job_id in wished]
        for hold in found:
            self._end(hold, wished[hold.job_id])
        left = wished.keys() - {hold.job_id for hold in found}
        self._missed |= left.intersection(self._put_off)
        if left and times < len(_RECHECK_DELAYS_S):
            self._waiting += len(left)
            rest = {job: wished[job] for job in left}
            self._loop.call_later(_RECHECK_DELAYS_S[times], self._apply, rest, times + 1)

    def _held(self) -> Mapping[ActiveJob, None]:
        return {**self._runner.running, **self._runner.waiting} if self._runner.waiting else self._runner.running

    def _end(self, hold: ActiveJob, reason: str) -> None:
        if hold in self._held() and not hold.is_resolved and not is_cancellation(hold.abort_reason or ""):
            LOG.debug("queue %s: %r is told to end, since it is cancelled: %s", self._jobs.queue, hold, reason)
            self._runner.handle_cancellation(hold, reason)


class CancellationListener(Service):
    """Listens for all queues of a worker. `new_subscription` connects."""

    def __init__(
        self, wishes: Iterable[CancellationTracker], create_pubsub: Callable[[], Awaitable[AsyncPubSub]]
    ) -> None:
        super().__init__("cancels")
        self._by_channel = {each.channel: each for each in wishes}
        self._create_pubsub = create_pubsub
        self._repeats = LogThrottle()

    async def __aenter__(self) -> None:
        self.start()

    async def __aexit__(self, *_exc_info: object) -> None:
        self.stop()
        await self.join(timeout_ms=_STOP_TIMEOUT_MS)

    async def _serve(self) -> None:
        while not self.is_stopping:
            try:
                async with await self._create_pubsub() as pubsub:
                    await self._listen_until_stopped(pubsub)
            except (RequiresResp3Error, ServerError) as error:
                self._tell("running jobs are asked about instead, since messages cannot be had", error)
                await self._look_again_and_again()
            except EchoMQError as error:
                if is_fatal(error):
                    return  # the loops that cannot do without the link raise it
                self._tell("nobody hears for now who wishes that jobs end", error)
                await self._sleep(_CHECK_INTERVAL_MS)
            except Exception:  # a bug must not end it in silence, nor take the worker down
                LOG.exception("listening for wishes that jobs end has failed, and begins again")
                await self._sleep(_POLL_INTERVAL_MS)

    async def _listen_until_stopped(self, pubsub: AsyncPubSub) -> None:
        # A separate task, so that shutdown does not wait for a reconnect.
        listen = asyncio.create_task(self._listen(pubsub))
        stop = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait([listen, stop], return_when=asyncio.FIRST_COMPLETED)
            if listen.done():
                listen.result()
        finally:
            listen.cancel()
            stop.cancel()
            await asyncio.gather(listen, stop, return_exceptions=True)

    async def _listen(self, pubsub: AsyncPubSub) -> None:
        """Stay subscribed, and poll after each reconnect for requests that were published in between."""
        for channel, tracker in self._by_channel.items():
            pubsub.add_handler(channel, tracker.handle_message)
        disconnected = asyncio.Event()
        pubsub.add_disconnect_handler(disconnected.set)
        polled_generation = 0
        while True:
            disconnected.clear()
            generation = await pubsub.subscribe()
            if generation != polled_generation and await self._ask(CancellationTracker.poll):
                polled_generation = generation
            if any(tracker.has_missed for tracker in self._by_channel.values()):
                await self._ask(CancellationTracker.promote_missed)
            await wait_event(disconnected, _CHECK_INTERVAL_MS / 1000)

    async def _look_again_and_again(self) -> None:
        until_s = asyncio.get_running_loop().time() + 60  # then the server may have become another
        while not self.is_stopping and asyncio.get_running_loop().time() < until_s:
            await self._ask(CancellationTracker.poll)
            await self._sleep(_POLL_INTERVAL_MS)

    async def _ask(self, ask: Callable[[CancellationTracker], Awaitable[None]]) -> bool:
        try:
            for wishes in self._by_channel.values():
                await ask(wishes)
        except EchoMQError as error:
            if is_fatal(error):
                raise
            self._tell("whether running jobs are to end is asked again", error)
            return False
        self._repeats.reset()
        return True

    def _tell(self, what: str, error: EchoMQError) -> None:
        level = logging.WARNING if self._repeats.should_log(f"{type(error).__name__} {error}") else logging.DEBUG
        LOG.log(level, "%s: %s", what, error)
