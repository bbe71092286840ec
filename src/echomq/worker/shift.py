"""One run of a worker, from its start to its stop: the parts, what they tell one another, and the order of ending.

    fetch --claimed--> runner --outcome--> verdict --ending--> settle --answer--> report
     |^  ^ slots freed ---'                   lease renews all that is held and says what is lost
     |'--'------------- due in ... ms ---------------------------'
     '--- due now --> upkeep

Everything here happens in the event loop; only the lease keeper has a thread.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Sequence
from contextvars import copy_context
from typing import Any, Final

from echomq.app import EchoMQ
from echomq.clock import Clock, Dice
from echomq.counted import counted
from echomq.ids import JobId
from echomq.worker.budget import Budget
from echomq.worker.context import Desk
from echomq.worker.counts import WorkerCounts
from echomq.worker.declaring import Declaring
from echomq.worker.fetch import Fetch
from echomq.worker.firing import Firing
from echomq.worker.hold import Hold, Holds
from echomq.worker.lease import LeaseKeeper
from echomq.worker.ledger import Ending, Ledger
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions
from echomq.worker.outage import Outage
from echomq.worker.report import Fates, StopReport
from echomq.worker.runnable import Served
from echomq.worker.running import Running
from echomq.worker.service import Service, first_crash
from echomq.worker.settle import Settle
from echomq.worker.share import Share, Whole
from echomq.worker.upkeep import Upkeep
from echomq.worker.verdict import Drop, Outcome, Release, verdict
from echomq.worker.vitals import Vitals

__all__ = ["NewRunner", "Shift"]

UNSETTLED_MAX: Final = 2_000
"""No more is fetched while so many endings, and those of a full load besides, wait to be told."""

LAST_WORDS_MS: Final = 2_000
"""How long, at the least, each of these may take at a stop: the last ask, the last endings, the last renewal."""

_THREADS_MS: Final = 100
"""How long functions in threads have, at a stop at once, to see that they are to end."""

NewRunner = Callable[[Desk, Callable[[Hold, Outcome], None], Callable[[KeyboardInterrupt], None] | None], Running]
"""Makes what runs handlers: of the desk, of who is told how each ended, and of who is told an interrupt."""


class Shift(Served):
    """The state of one `Worker.run`."""

    def __init__(
        self,
        app: EchoMQ,
        queue: str,
        new_runner: NewRunner,
        options: WorkerOptions,
        counts: WorkerCounts,
        *,
        clock: Clock,
        dice: Dice,
        ctrl_c_raises: bool,
        share: Share | None = None,
        outage: Outage | None = None,
        declaring: Declaring | None = None,
        budget: Budget | None = None,
        knows: str = "",
    ) -> None:
        self._knows = knows
        self._budget = budget
        self._crash = ""
        self._share = Whole(options.concurrency) if share is None else share
        self._context = copy_context()
        self._options = options
        self._counts = counts
        self._clock = clock
        self._dice = dice
        self._queue = queue
        self._server = app.server
        self._stop_asked = asyncio.Event()
        self._at_once = asyncio.Event()
        self._interrupt: KeyboardInterrupt | None = None
        self._fates = Fates(queue)
        jobs = app.jobs(queue)
        self._holds = Holds()
        self._desk = Desk(jobs, lambda: app.blocking_jobs(queue))
        # Python raises Ctrl-C in the main thread only.
        on_interrupt = self._interrupted if ctrl_c_raises and _is_main_thread() else None
        self._runner = new_runner(self._desk, self._ended, on_interrupt)
        self._ledger = Ledger(queue, self._holds, counts, on_scheduled=self._scheduled)
        self._settle = Settle(
            jobs,
            self._ledger,
            options,
            clock=clock,
            dice=dice,
            is_last=lambda: not self._runner.running,
            on_told=self._has_room,
        )
        outage = outage or Outage(clock)
        strangers = None if declaring is None else declaring.strangers
        firing = Firing(app.schedules(queue), counts, slice_size=options.slice_size, strangers=strangers)
        self._upkeep = Upkeep(
            jobs,
            options,
            counts,
            dice=dice,
            rests=lambda: self._fetch.is_idle,
            fire=firing.step,
            outage=outage,
            declaring=declaring,
            begins=self._runner.tells_begun,
        )
        self._fetch = Fetch(
            jobs,
            options,
            counts,
            self._upkeep,
            clock=clock,
            dice=dice,
            way=app.way,
            new_parking=lambda: app.new_parking(queue),
            share=self._share,
            outage=outage,
            free=self._free,
            on_claimed=self._claimed,
        )
        self._lease = LeaseKeeper(
            jobs.keys,
            self._holds,
            options,
            clock=clock,
            new_client=app.new_blocking_client,
            on_lost=self._lost,
            on_error=self._lease_failed,
        )

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return len(self._runner.running)

    def vitals(self) -> Sequence[Vitals]:
        """Return how the queue stands."""
        fetch = self._fetch
        stuck = sum(hold.is_ended for hold in self._runner.running)
        works = self.running > stuck or self._runner.waiting or self._settle.waiting
        return [
            Vitals(
                queue=self._queue,
                asked_ms=fetch.asked_ms,
                answered_ms=fetch.answered_ms,
                has_room=self._free() > 0,
                is_idle=fetch.has_nothing and not works,
                crash=self._crash,
                stuck=stuck,
                slots=self._options.concurrency,
            )
        ]

    def asked_to_stop(self, times: int) -> None:
        """Stop gracefully (once) or at once (twice and more)."""
        if times >= 1:
            self._begin_to_stop()
            self._stop_asked.set()
        if times >= 2:
            self._at_once.set()

    def report_now(self) -> StopReport:
        """Return what is known of the jobs held, those whose end is not told as abandoned. From any thread."""
        held = [hold.job for hold in self._holds.all()]
        return self._fates.so_far([hold.job for hold in list(self._runner.running)], held=held)

    async def serve(self) -> StopReport:
        """Run until asked to stop, until a part crashes, or until cancelled; then end in order."""
        services = self._services
        for service in services:
            service.start()
        way, slots = self._fetch.ways.at_start(), self._options.concurrency
        LOG.info(
            "queue %s: the worker has started on %s, %d slots%s%s", self._queue, self._server, slots, way, self._knows
        )
        crash: BaseException | None = None
        try:
            crash = await self._until_stopped(services)
        except asyncio.CancelledError:
            self._at_once.set()
            await self._end_uncancelled()
            raise
        if crash is not None:
            LOG.critical("queue %s: the worker goes down: %r", self._queue, crash)
            self._crash = repr(crash)
            self._at_once.set()
        report = await self._end_uncancelled()
        if crash is not None:
            raise crash
        if self._interrupt is not None:
            raise self._interrupt
        return report

    @property
    def _services(self) -> list[Service]:
        return [self._lease, self._settle, self._fetch, *self._upkeep.chores]

    async def _until_stopped(self, services: Sequence[Service]) -> BaseException | None:
        stop = asyncio.ensure_future(self._stop_asked.wait())
        crash = asyncio.ensure_future(first_crash(services))
        try:
            await asyncio.wait({stop, crash}, return_when=asyncio.FIRST_COMPLETED)
            return crash.result() if crash.done() else None
        finally:
            for watcher in (stop, crash):
                watcher.cancel()
            await asyncio.gather(stop, crash, return_exceptions=True)

    # --- what the parts tell one another ----------------------------------------------------------------------------

    def _free(self) -> int:
        options = self._options
        return min(self._share.free(), UNSETTLED_MAX + options.concurrency - self._settle.waiting)

    def _claimed(self, holds: Sequence[Hold]) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms >= holds[0].deadline_ms:
            LOG.warning(
                "queue %s: handed back, since the answer came after the lease: %s",
                self._queue,
                counted(len(holds), "job"),
            )
            self._hand_back(holds, until_ms=now_ms + self._options.lease_ms)
            return
        self._holds.add(holds)
        if self._fetch.is_stopping:
            self._hand_back(holds, until_ms=holds[0].deadline_ms)
            return
        if self._budget is not None:
            most = self._budget.take(len(holds))
            self._hand_back(holds[most:], until_ms=holds[0].deadline_ms)
            holds = holds[:most]
        start = self._share.start
        for place, hold in enumerate(holds, 1):
            try:
                if start():
                    self._runner.start(hold)
                else:
                    self._runner.waiting[hold] = None
            except BaseException:  # the worker goes down with it, and those behind it lose no attempt
                self._hand_back(holds[place:], until_ms=holds[0].deadline_ms)
                raise

    def slot_freed(self) -> None:
        """Look whether more can be asked for, since a queue gave a slot back."""
        self._has_room()

    def _has_room(self) -> None:
        """Look whether more can be asked for, since a handler ended, or what else stood against it is gone."""
        self._fetch.freed(is_last=not self._runner.running)

    def begin_waiting(self) -> None:
        """Begin the job that waits for a slot, which it has been given."""
        # We are called in the context of the job that gave the slot back: its variables are no business of this one.
        hold = next(iter(self._runner.waiting))
        del self._runner.waiting[hold]
        self._context.copy().run(self._runner.start, hold)
        self._has_room()  # while a job waits, no other one is asked for

    def _hand_back(self, holds: Sequence[Hold], *, until_ms: int) -> None:
        """Hand back attempts that never began; give that up at `until_ms`. The token makes it safe at any time."""
        for hold in holds:
            hold.is_ended = True
            hold.deadline_ms = until_ms
            self._settle.add(Ending(hold, Release()))

    def _ended(self, hold: Hold, outcome: Outcome) -> None:
        """Decide about an attempt whose handler has ended."""
        if not hold.is_ended:
            hold.is_ended = True
            now_ms = self._clock.monotonic_ms()
            what = verdict(hold, outcome, self._options, self._dice, now_ms=now_ms)
            if isinstance(what, Drop):
                self._note_lost(hold, what.reason)
            else:
                self._settle.add(Ending(hold, what))
        if hold in self._runner.waiting:
            self._forget_waiting(hold)
        elif hold not in self._runner.running:  # its slot is free only when its handler has ended
            self._share.ended()
            if self._share.tells_all:
                return
        self._has_room()

    def _forget_waiting(self, hold: Hold) -> None:
        """Give up an attempt that waits for a slot."""
        del self._runner.waiting[hold]
        self._share.forget_waiting()

    def _scheduled(self, job: JobId, delay_ms: int) -> None:
        self._desk.put_off.append(job)
        self._fetch.scheduled(delay_ms)

    def _lost(self, hold: Hold) -> None:
        """Give up an attempt that is not ours any more, while its handler may still run."""
        if hold.is_ended:
            return
        hold.is_ended = True
        assert hold.lost is not None
        self._note_lost(hold, hold.lost)
        if hold in self._runner.waiting:
            self._forget_waiting(hold)
            self._has_room()
            return
        self._runner.cancel(hold, hold.lost)

    def _note_lost(self, hold: Hold, reason: str) -> None:
        self._counts.lost += 1
        self._holds.drop([hold])
        LOG.error("queue %s: %r is lost, its result is refused: %s", self._queue, hold, reason)
        self._fates.note("lost", hold.job)

    def _interrupted(self, error: KeyboardInterrupt) -> None:
        """End at once and in order, and raise it: it may be the user's Ctrl-C."""
        LOG.warning("queue %s: a handler was interrupted, the worker stops", self._queue)
        self._interrupt = error
        self.asked_to_stop(2)

    def _lease_failed(self) -> None:
        self._counts.errors += 1

    # --- the end ----------------------------------------------------------------------------------------------------

    def _begin_to_stop(self) -> None:
        """Ask for no more work, tell handlers, and note from here on what becomes of each job. May be repeated."""
        self._fates.begin()
        self._ledger.on_settled = self._fates.settled
        self._desk.is_stopping = True
        for service in (self._fetch, *self._upkeep.chores):
            service.stop()

    async def _end_uncancelled(self) -> StopReport:
        """End in order, and faster when cancelled meanwhile."""
        ending = asyncio.ensure_future(self._end_in_order())
        try:
            return await asyncio.shield(ending)
        except asyncio.CancelledError:
            self._at_once.set()
            await asyncio.wait({ending})
            raise

    async def _end_in_order(self) -> StopReport:
        """Ask for no more, let jobs finish, hand back the rest, tell the last endings, and take down the parts."""
        cancel_ms = self._options.cancel_ms
        self._begin_to_stop()
        for hold in list(self._runner.waiting):
            self._forget_waiting(hold)
            self._hand_back([hold], until_ms=hold.deadline_ms)
        await self._grace()
        for hold in list(self._runner.running):
            self._runner.cancel(hold, "the worker is stopping")
        # An ask that is on its way may still bring jobs, which are leased: they are handed back.
        if not await self._fetch.ended(within_ms=max(cancel_ms, LAST_WORDS_MS)):
            LOG.warning("queue %s: an ask for work got no answer; what it leased runs after its lease", self._queue)
        still_running = await self._hand_back_rest()
        self._settle.stop()
        await self._settle.ended(within_ms=max(cancel_ms, LAST_WORDS_MS))
        for hold in self._settle.unsettled:
            self._fates.note("abandoned", hold.job)
        self._lease.stop()
        within_ms = max(cancel_ms, LAST_WORDS_MS)
        await asyncio.gather(*(each.ended(within_ms=within_ms) for each in (self._lease, *self._upkeep.chores)))
        self._runner.close()
        return self._fates.report(still_running)

    async def _grace(self) -> None:
        """Wait until all handlers have ended, the grace is over, or a second stop was asked for."""
        if self._at_once.is_set() or not self._options.grace_ms:
            return
        idle = asyncio.ensure_future(self._runner.idle())
        hurry = asyncio.ensure_future(self._at_once.wait())
        await asyncio.wait({idle, hurry}, timeout=self._options.grace_ms / 1000, return_when=asyncio.FIRST_COMPLETED)
        for waiter in (idle, hurry):
            waiter.cancel()
        await asyncio.gather(idle, hurry, return_exceptions=True)

    async def _hand_back_rest(self) -> list[JobId]:
        """Wait a little for cancelled handlers; hand back the jobs of those that do not end, and return them."""
        if self._runner.running:
            await self._last_steps()
        still_running = []
        for hold in self._runner.running:
            still_running.append(hold.job)
            if not hold.is_ended:
                hold.is_ended = True
                hold.lost = "the worker stopped and handed the job back"
                self._settle.add(Ending(hold, Release()))
        return still_running

    async def _last_steps(self) -> None:
        """Give handlers time to end; when it is to be at once, next to none to those in threads, which may never do."""
        until_s = asyncio.get_running_loop().time() + self._options.cancel_ms / 1000
        idle = asyncio.ensure_future(self._runner.idle())
        hurry = asyncio.ensure_future(self._at_once.wait())
        await _wait_until(until_s, {idle, hurry}, return_when=asyncio.FIRST_COMPLETED)
        if not idle.done():
            cancelled = {hold.task for hold in self._runner.running if hold.task is not None}
            await _wait_until(until_s, cancelled)
            moment_s = asyncio.get_running_loop().time() + _THREADS_MS / 1000
            await _wait_until(min(until_s, moment_s), {idle})
        for waiter in (idle, hurry):
            waiter.cancel()
        await asyncio.gather(idle, hurry, return_exceptions=True)


async def _wait_until(
    until_s: float, waited: Collection["asyncio.Future[Any]"], *, return_when: str = asyncio.ALL_COMPLETED
) -> None:
    """Wait for these, until an instant of the loop's clock at the latest."""
    if waited:
        left_s = max(0.0, until_s - asyncio.get_running_loop().time())
        await asyncio.wait(waited, timeout=left_s, return_when=return_when)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
