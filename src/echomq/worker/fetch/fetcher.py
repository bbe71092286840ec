"""Asks for work when there is room, for as many jobs as there is room for, in one call.

While the server has more, the next ask follows as soon as a quarter of the slots is free, or nothing runs, or a free
slot has waited `batch_window_ms`: jobs of any length are claimed in batches, and no slot stays empty beside long jobs. Where
there are many slots an ask is for half of them: the next one is on its way before these jobs begin, and the server
serves it while they run.

While the server has nothing, the worker waits there for two beats: where the server has the module the ask itself does,
else the worker parks, and its parking and asking together cost one command in each. It looks after due and lapsed jobs
itself then, at the instant that the server names: a slice, then it asks again. While the server keeps an ask nothing
else may claim, since the slots are promised to it: then upkeep does what is due, and what becomes ready answers the
ask. Between the jobs of a stream it does not wait there but lingers for a moment and asks for what has gathered.

What cannot be done, since another program damaged the keys, is tried again after a wait that grows up to a beat.

What a worker tells the server with each ask, what it learns from the answers beside the jobs, and how it leaves.

A token that woke the worker is an obligation: its worth goes with the next ask, which hands on what is left of it, or,
when there is no room for an ask, back to the server. A worker whose asks leave work behind for a while says so like
one that found it without having been woken: whoever is parked then is woken, however its own wake-up was lost.

Jobs that the server says are there, and gives to nobody: another program damaged the keys of their lanes.

Tells the log by what a worker's calls go, and where it waits when it is idle: at first, and when that changes.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, assert_never

from echomq._utils.backoff import ExponentialBackoff, backoff_delay_ms
from echomq._utils.clock import Clock, RandomSource
from echomq._utils.log_throttle import LogThrottle
from echomq.client._async.jobs import AsyncJobs
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call
from echomq.protocol.records import LongPollResult, Paused, Taken
from echomq.protocol.transitions.claim import MAX_PARK_MS, take_blocking
from echomq.worker.fetch.batching import Capacity
from echomq.worker.fetch.idle import BEAT, IdleWaiter, Wait, Waiting, parse_wakeup_count
from echomq.worker.job import ActiveJob
from echomq.worker.log import LOG
from echomq.worker.maintenance import Maintenance
from echomq.worker.options import WorkerOptions
from echomq.worker.service import OutageLogger, Service, is_fatal
from echomq.worker.slots import SlotAllocation
from echomq.worker.stats import WorkerStats

__all__ = ["FetchClient", "FetchRequest", "Fetcher", "HeldUp"]


# Work that is left behind for so long is told to whoever may be parked: a worker that was killed on its way from a
# wake-up to its ask, or a program that leaves one token for a flood (W27), strands nobody for longer.
_LEFT_MS: Final = 100
_WAKE_S: Final = 1.0

# A server may end a wait so late. Whoever waits offers so much more, so that it is told of what is due until then.
_SERVER_LATE_MS: Final = 100


@dataclass(frozen=True, slots=True)
class FetchRequest:
    """One ask: for how many jobs, with which worth, offering to park for how long, and the local instant before it."""

    size: int
    worth: bytes
    park_ms: int
    at_ms: int

    @property
    def is_woken(self) -> bool:
        """Whether a token led to it."""
        return self.worth not in (b"", BEAT)


class FetchClient:
    """Makes the asks of one worker. `park_ms` is how long it offers to park. `worth` is what the next ask tells."""

    def __init__(
        self, jobs: AsyncJobs, options: WorkerOptions, counts: WorkerStats, clock: Clock, outage: OutageLogger
    ) -> None:
        self._jobs = jobs
        self._outage = outage
        self._lease_ms = options.lease_ms
        self._counts = counts
        self._clock = clock
        self._watcher = secrets.token_hex(8)
        self._left_since_ms: int | None = None
        self._repeats = LogThrottle()
        self.park_ms = min(options.poll_interval_ms, MAX_PARK_MS)
        self.worth = b""

    # --- asks -------------------------------------------------------------------------------------------------------

    def begin(self, size: int, held: bytes, *, waits: bool = False) -> FetchRequest:
        """Return an ask that is about to be sent. `held` is the worth of a token that came while nobody waited."""
        now_ms = self._clock.monotonic_ms()
        self.worth = self.worth or held or self._of_what_is_left(now_ms)
        park_ms = min(self.park_ms + _SERVER_LATE_MS, MAX_PARK_MS) if waits else self.park_ms
        return FetchRequest(size, self.worth, park_ms, now_ms)

    async def take(self, sent: FetchRequest) -> Taken | Paused:
        """Ask, and have the answer at once."""
        return await self._jobs.take(
            lease_ms=self._lease_ms,
            size=sent.size,
            wakeups=sent.worth,
            watcher=self._watcher,
            park_ms=sent.park_ms,
        )

    def blocking(self, sent: FetchRequest) -> tuple[Call[LongPollResult], int]:
        """Return an ask that waits on the server, and for how long at most, in ms."""
        block_ms = max(1, sent.park_ms - _SERVER_LATE_MS)
        call = take_blocking(
            self._jobs.keys,
            lease_ms=self._lease_ms,
            size=sent.size,
            wakeups=sent.worth,
            watcher=self._watcher,
            park_ms=sent.park_ms,
            block_ms=block_ms,
        )
        return call, block_ms

    def deadline_ms(self, sent: FetchRequest, waited_ms: int = 0) -> int:
        """Return the local instant at which the leases of an answer end, never later than the server's.

        The server counts whole ms of its clock, so a wait that it calls n ms may have lasted a little less.
        """
        return sent.at_ms + max(0, waited_ms - 1) + self._lease_ms

    # --- answers ----------------------------------------------------------------------------------------------------

    def answered(self, answer: Taken | Paused | None) -> None:
        """Note an answer: the worth was told, and there may be work that was left behind."""
        self.worth = b""
        self._repeats.reset()
        self._outage.recovered()
        if not isinstance(answer, Taken) or not answer.more:
            self._left_since_ms = None
        elif self._left_since_ms is None:
            self._left_since_ms = self._clock.monotonic_ms()

    def count(self, answer: Taken, sent: FetchRequest, waited_ms: int) -> None:
        """Count what came. `waited_ms`: for how long the server kept the ask."""
        self._counts.claimed += len(answer.jobs)
        if waited_ms:
            self._counts.woken += 1
        if (sent.is_woken or waited_ms) and not answer.jobs:
            self._counts.spurious_wakeups += 1
        if answer.corrupt:
            self._counts.corrupt += len(answer.corrupt)
            LOG.error(
                "queue %s: the rows or keys of %s are damaged, another program wrote to them: they were moved to dead",
                self._jobs.queue,
                ", ".join(map(str, answer.corrupt)),
            )

    def failed(self, error: EchoMQError) -> None:
        """Count and tell that an ask failed."""
        self._counts.errors += 1
        if self._outage.report(f"asking for work of the queue {self._jobs.queue}", error):
            return
        level = logging.WARNING if self._repeats.should_log(f"{type(error).__name__} {error}") else logging.DEBUG
        if isinstance(error, OutcomeUnknownError):
            LOG.log(
                level,
                "queue %s: jobs may have been claimed, and nobody runs them until their lease of %d ms lapses: %s",
                self._jobs.queue,
                self._lease_ms,
                error,
            )
        else:
            LOG.log(level, "queue %s: asking for work failed and is tried again: %s", self._jobs.queue, error)

    def _of_what_is_left(self, now_ms: int) -> bytes:
        """Return the worth to tell when our asks have left work behind for a while: that of one who was not woken."""
        since_ms = self._left_since_ms
        if since_ms is None or now_ms - since_ms < _LEFT_MS:
            return b""
        self._left_since_ms = now_ms
        return BEAT

    # --- tokens -----------------------------------------------------------------------------------------------------

    async def pass_on(self, worth: bytes) -> None:
        """Give a token to somebody who has room. A failure costs the others a beat."""
        self.worth = b""
        if worth not in (b"", BEAT):
            await self._wake(parse_wakeup_count(worth), watcher=None)

    async def leave(self) -> None:
        """Pass on the token that came last, or may have come, and let somebody else watch for due jobs."""
        await self._wake(1 if self.worth in (b"", BEAT) else parse_wakeup_count(self.worth), watcher=self._watcher)

    async def _wake(self, worth: int, *, watcher: str | None) -> None:
        try:
            async with asyncio.timeout(_WAKE_S):
                await self._jobs.wake(wakeups=worth, watcher=watcher)
        except (EchoMQError, TimeoutError) as error:
            LOG.debug("queue %s: a wake-up could not be passed on: %r", self._jobs.queue, error)


class HeldUp:
    """Asks in a row that brought nothing though there is more: how long to wait before the next one."""

    def __init__(self, queue: str, counts: WorkerStats, vain: ExponentialBackoff) -> None:
        self._queue = queue
        self._counts = counts
        self._vain = vain
        self._repeats = LogThrottle()

    def wait_ms(self) -> float:
        """Note one more and return how long to wait, 0 for not at all. A wait is an error, counted and told.

        It is no parking: a wake-up that cannot be used is handed on, and would come back to us.
        """
        wait_ms = self._vain.next_delay_ms()
        if wait_ms:
            self._counts.errors += 1
            LOG.log(
                logging.ERROR if self._repeats.should_log("held up") else logging.DEBUG,
                "queue %s: jobs wait in lanes that cannot be served, because their keys are damaged: another program"
                " wrote to them",
                self._queue,
            )
        return wait_ms

    def over(self) -> None:
        """Note that an ask brought something, or that there is nothing more."""
        self._vain.reset()
        self._repeats.reset()


_WAIT_MAX_MS: Final = 2_000

# So many rounds in a row that brought nothing are followed at once: other workers may have been quicker.
_VAIN_AT_ONCE: Final = 3


class Fetcher(Service):
    """Claims jobs and hands them to `on_claimed`. `free` says how many more fit now.

    When it is told to stop, an ask on its way is waited for, since its jobs are leased already: `on_claimed` gets them
    all the same and has to hand them back.
    """

    def __init__(
        self,
        jobs: AsyncJobs,
        options: WorkerOptions,
        counts: WorkerStats,
        maintenance: Maintenance,
        *,
        clock: Clock,
        rng: RandomSource,
        new_long_poll: Callable[[], Awaitable[LongPollConnection]],
        slots: SlotAllocation,
        outage: OutageLogger,
        free: Callable[[], int],
        on_claimed: Callable[[Sequence[ActiveJob]], None],
    ) -> None:
        super().__init__("fetch")
        self._queue = jobs.queue
        self._counts = counts
        self._clock = clock
        self._upkeep = maintenance
        self._dice = rng
        self._on_claimed = on_claimed
        self._share = slots
        self._room = Capacity(free, slots=options.concurrency, batch_window_ms=options.batch_window_ms)
        self._asking = FetchClient(jobs, options, counts, clock, outage)
        self._idle = IdleWaiter(jobs.queue, counts, new_long_poll=new_long_poll, on_wakeup=self._room.look)
        self._failures = 0
        dues, empties, untold = [
            ExponentialBackoff(
                rng,
                initial_ms=20,
                immediate_retries=_VAIN_AT_ONCE,
                max_ms=min(options.poll_interval_ms // 2 or 1, _WAIT_MAX_MS),
            )
            for _ in range(3)
        ]
        self._dues = dues
        self._held_up = HeldUp(jobs.queue, counts, empties)
        self._waiting = Waiting(
            self._idle, batch_window_ms=options.batch_window_ms, nudge=maintenance.trigger, vain=untold
        )
        self._watch = self._waiting.watch
        self._wait: Wait | None = None
        self._asks_at_once = False
        self.is_idle = False
        """Whether the last answer was that there is nothing to do: upkeep rests, since asking and waiting do it."""
        self.last_fetch_ms = self.last_successful_fetch_ms = 0
        """When the last ask was sent, and the last of those that were answered."""
        self.is_queue_empty = False
        """Whether there was nothing to take or to make ready when the last ask that was answered was made."""

    def slot_freed(self, *, is_last: bool) -> None:
        """Say that a slot has become free. `is_last`: nothing else runs."""
        self._room.freed(is_last=is_last)

    def job_scheduled(self, delay_ms: int) -> None:
        """Say that a job of ours was put into `schedule`, due after this time: nobody else is told of it."""
        if not self.is_stopping:
            self._watch.alarm.add(delay_ms)

    def stop(self) -> None:
        """Ask no more."""
        super().stop()
        self._waiting.stop()
        self._room.hurry()

    async def _serve(self) -> None:
        try:
            while (size := await self._enough_room()) > 0:
                try:
                    await self._ask(min(size, self._room.portion))
                except EchoMQError as error:
                    if is_fatal(error):
                        raise
                    self.is_idle = False
                    await self._failed(error)
        finally:
            self._watch.alarm.cancel()
            self._asking.worth = await self._idle.close() or self._asking.worth
        if self._idle.has_waited and not self._failures:
            await self._asking.leave()

    # --- room -------------------------------------------------------------------------------------------------------

    async def _enough_room(self) -> int:
        """Wait until it is worth asking and return how many jobs fit; 0 when it is time to stop."""
        at_once, self._asks_at_once = self._asks_at_once, False
        if self.is_stopping:
            return 0
        if self._room.free() >= (1 if at_once else self._room.batch):
            return self._room.free()
        self._wait = None  # what the last answer said is old by then
        with self._watch.is_upkeeps():
            return await self._until_room()

    async def _until_room(self) -> int:
        """Wait until there is room, and return it; 0 when it is time to stop. What was free may be another queue's."""
        while not self.is_stopping:
            self._room.begin()
            await self._until_some_room()
            await self._room.until_plenty()
            if self._room.free() > 0 and not self.is_stopping:
                return self._room.free()
        return 0

    async def _until_some_room(self) -> None:
        while self._room.free() <= 0 and not self.is_stopping:
            if self._asking.worth or self._idle.has_buffered_wakeup:
                await self._asking.pass_on(self._asking.worth or self._idle.take_buffered_wakeup())
                continue
            if self._share.free() > 0:
                self._share.yield_share()  # what stops us is no lack of slots: too many endings wait to be told
            await self._room.until_news()

    # --- asking -----------------------------------------------------------------------------------------------------

    async def _ask(self, size: int) -> None:
        """Ask, at once or by waiting as the last answer said, and act on the answer."""
        wait, self._wait = self._wait, None
        if wait is None:
            sent = self._begin(size, waits=False)
            self._share.reserve(sent.size)
            await self._act_on(await self._asking.take(sent), sent)
            return
        until_ms = self._clock.monotonic_ms() + wait.ms
        if wait.by_tokens or not await self._ask_and_wait(size, wait.ms):
            left_ms = max(0, until_ms - self._clock.monotonic_ms())
            self._asking.worth = await self._waiting.park(left_ms, room=self._room.free, batch=self._room.batch)
            self._asks_at_once = True

    async def _ask_and_wait(self, size: int, most_ms: float) -> bool:
        """Ask so that the server keeps the ask until there is work, and act on the answer. False: it cannot be."""
        sent: list[FetchRequest] = []
        size = min(size, self._share.max_long_poll_size)

        def new_ask() -> tuple[Call[LongPollResult], int]:
            sent.append(self._begin(size, waits=True))
            return self._asking.blocking(sent[0])

        awaited = await self._waiting.keep(new_ask, most_ms)
        if awaited is None:
            return False
        if awaited.verdict is None:
            self._failures = 0
            self.is_queue_empty = True
            self.last_successful_fetch_ms = self.last_fetch_ms
            self._asking.answered(None)
            self._asking.worth = BEAT
            self._wait_next(Wait(self._asking.park_ms))
        else:
            await self._act_on(awaited.verdict, sent[0], waited_ms=awaited.waited_ms)
        return True

    def _begin(self, size: int, *, waits: bool) -> FetchRequest:
        self._watch.alarm.fetch_started()
        self.last_fetch_ms = self._clock.monotonic_ms()
        return self._asking.begin(size, self._idle.take_buffered_wakeup(), waits=waits)

    async def _act_on(self, answer: Taken | Paused, sent: FetchRequest, *, waited_ms: int | None = None) -> None:
        """Act on an answer. `waited_ms`: for how long the server kept the ask, None if it was not to."""
        self._failures = 0
        self.last_successful_fetch_ms = self.last_fetch_ms
        self.is_queue_empty = isinstance(answer, Paused)
        self._asking.answered(answer)
        match answer:
            case Paused():
                self.is_idle = False
                self._share.fetch_finished(is_backlogged=False)
                self._wait_next(self._waiting.after(self._asking.park_ms, waited_ms))
            case Taken():
                self._waiting.came(len(answer.jobs), waited_ms)
                self._take(answer, sent, waited_ms or 0)
                self.is_idle = len(answer.jobs) < sent.size and not answer.more
                self._share.fetch_finished(is_backlogged=not self.is_idle and not answer.full)
                if answer.jobs and not (answer.more and self._room.free() >= self._room.batch):
                    await asyncio.sleep(0)  # the handlers begin before the next ask is made
                if self.is_idle:
                    await self._rest(answer, sent, waited_ms)
                elif not answer.jobs and not answer.corrupt and (wait_ms := self._held_up.wait_ms()):
                    self._share.yield_share()
                    with self._watch.is_upkeeps():
                        await self._sleep(wait_ms)
            case _:
                assert_never(answer)

    def _take(self, answer: Taken, sent: FetchRequest, waited_ms: int) -> None:
        jobs = answer.jobs
        self._asking.count(answer, sent, waited_ms)
        if jobs:
            deadline_ms = self._asking.deadline_ms(sent, waited_ms)
            queue = self._queue
            self._on_claimed(
                [ActiveJob(job.job_id, job.token, job.payload, job.lane, deadline_ms, queue) for job in jobs]
            )
        if jobs or answer.corrupt:
            self._dues.reset()
        if jobs or answer.corrupt or not answer.more:
            self._held_up.over()

    async def _rest(self, answer: Taken, sent: FetchRequest, waited_ms: int | None) -> None:
        """Do what is due, or have the next ask wait until something is, or somebody wakes us."""
        self._watch.rests()
        self._asks_at_once = True
        if not answer.due:
            self.is_queue_empty = not answer.jobs
            self._dues.reset()
            watches = answer.wait_ms < sent.park_ms
            self._watch.alarm.fetch_finished(answer.wait_ms if watches else None)
            if self._waiting.linger.is_active:
                await self._waiting.gather(answer.wait_ms)
            else:
                self._wait_next(self._waiting.after(answer.wait_ms, waited_ms))
        elif await self._upkeep.catch_up():
            self._dues.reset()
        elif wait_ms := self._dues.next_delay_ms():
            self.is_idle = False  # nobody can promise to watch meanwhile, so upkeep goes by its own clock
            self._wait_next(Wait(wait_ms, by_tokens=True))

    def _wait_next(self, wait: Wait) -> None:
        self._asks_at_once = True
        self._wait = wait

    async def _failed(self, error: EchoMQError) -> None:
        self._asking.failed(error)
        self._share.fetch_finished(is_backlogged=False)
        wait_ms = backoff_delay_ms(self._failures, self._dice, initial_ms=50, max_ms=_WAIT_MAX_MS)
        if not self.is_stopping:  # what is lost by the stop itself says nothing about the server
            self._failures += 1
        await self._sleep(wait_ms)
