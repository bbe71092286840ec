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
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, assert_never

from echomq.clock import Clock, RandomSource
from echomq.drivers.aio_parking import LongPollConnection
from echomq.drivers.backoff import backoff_delay_ms
from echomq.errors import EchoMQError
from echomq.jobs import AsyncJobs
from echomq.records import LongPollResult, Paused, Taken
from echomq.transitions.call import Call
from echomq.worker.asking import FetchClient, FetchRequest
from echomq.worker.counts import WorkerStats
from echomq.worker.held_up import HeldUp
from echomq.worker.hold import ActiveJob
from echomq.worker.idle import BEAT, IdleWaiter
from echomq.worker.options import WorkerOptions
from echomq.worker.outage import OutageLogger
from echomq.worker.room import Capacity
from echomq.worker.service import Service, is_fatal
from echomq.worker.share import SlotAllocation
from echomq.worker.upkeep import Maintenance
from echomq.worker.vain import ExponentialBackoff
from echomq.worker.waiting import Wait, Waiting
from echomq.worker.ways import Ways

__all__ = ["Fetcher"]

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
        way: Callable[[], str | None],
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
        self.ways = Ways(jobs.queue, calls=way, waits=self._idle.is_kept)
        self._failures = 0
        dues, empties, untold = [
            ExponentialBackoff(rng, immediate_retries=_VAIN_AT_ONCE, max_ms=min(options.beat_ms, _WAIT_MAX_MS))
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
                    self.ways.look()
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
