"""One run of a worker, from its start to its stop: the parts, what they tell one another, and the order of ending.

    fetch --claimed--> runner --outcome--> verdict --ending--> settle --answer--> report
     |^  ^ slots freed ---'                   lease renews all that is held and says what is lost
     |'--'------------- due in ... ms ---------------------------'
     '--- due now --> upkeep

Everything here happens in the event loop; only the lease keeper has a thread.

Many queues served by one worker: a shift for each, which share its slots, start together and end together.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import copy_context
from dataclasses import fields
from typing import Any, Final

from echomq._utils.clock import Clock, RandomSource
from echomq._utils.text import pluralize
from echomq.app import EchoMQ
from echomq.protocol.ids import JobId
from echomq.worker.acker import Acker, AckRecorder, PendingAck
from echomq.worker.execution.executor import Executor
from echomq.worker.fetch.fetcher import Fetcher
from echomq.worker.heartbeat import Heartbeat
from echomq.worker.job import ActiveJob, ActiveJobSet, QueueResources
from echomq.worker.log import LOG, log_job_event
from echomq.worker.maintenance import Maintenance
from echomq.worker.options import WorkerOptions
from echomq.worker.outcome import AckAction, DropAction, ReleaseAction, resolve_action
from echomq.worker.scheduler import Scheduler, ScheduleRegistrar
from echomq.worker.service import OutageLogger, Service, wait_for_first_crash
from echomq.worker.shutdown import ShutdownReport, ShutdownReportBuilder
from echomq.worker.slots import ExclusiveSlots, JobLimit, SharedSlots, SlotAllocation, SlotPool
from echomq.worker.stats import ConsumerHealth, WorkerStats

__all__ = ["ConsumerSet", "ExecutorFactory", "QueueConsumer"]


MAX_PENDING_ACKS: Final = 2_000
"""No more is fetched while so many endings, and those of a full load besides, wait to be told."""

LAST_WORDS_MS: Final = 2_000
"""How long, at the least, each of these may take at a stop: the last ask, the last endings, the last renewal."""

_THREADS_MS: Final = 100
"""How long functions in threads have, at a stop at once, to see that they are to end."""

ExecutorFactory = Callable[[QueueResources, Callable[[ActiveJob, AckAction], None]], Executor]
"""Makes what runs handlers: of the desk, of who is told how each ended, and of who is told an interrupt."""


class QueueConsumer:
    """The state of one `Worker.run`."""

    def __init__(
        self,
        app: EchoMQ,
        queue: str,
        new_executor: ExecutorFactory,
        options: WorkerOptions,
        counts: WorkerStats,
        *,
        clock: Clock,
        rng: RandomSource,
        slots: SlotAllocation | None = None,
        outage: OutageLogger | None = None,
        registrar: ScheduleRegistrar | None = None,
        job_limit: JobLimit | None = None,
        knows: str = "",
    ) -> None:
        self._knows = knows
        self._budget = job_limit
        self._crash = ""
        self._share = ExclusiveSlots(options.concurrency) if slots is None else slots
        self._context = copy_context()
        self._options = options
        self._counts = counts
        self._clock = clock
        self._dice = rng
        self._queue = queue
        self._server = app.server
        self._stop_asked = asyncio.Event()
        self._at_once = asyncio.Event()
        self._fates = ShutdownReportBuilder(queue)
        jobs = app.jobs(queue)
        self._holds = ActiveJobSet()
        self._desk = QueueResources(jobs, lambda: app.jobs_sync(queue))
        self._runner = new_executor(self._desk, self._ended)
        self._ledger = AckRecorder(queue, self._holds, counts, on_scheduled=self._scheduled)
        self._settle = Acker(
            jobs,
            self._ledger,
            options,
            clock=clock,
            rng=rng,
            is_last=lambda: not self._runner.running,
            on_flushed=self._has_room,
        )
        outage = outage or OutageLogger(clock)
        strangers = None if registrar is None else registrar.task_filter
        firing = Scheduler(
            app.schedules(queue), counts, batch_size=options.maintenance_batch_size, task_filter=strangers
        )
        self._upkeep = Maintenance(
            jobs,
            options,
            counts,
            rng=rng,
            is_idle=lambda: self._fetch.is_idle,
            fire=firing.step,
            outage=outage,
            registrar=registrar,
        )
        self._fetch = Fetcher(
            jobs,
            options,
            counts,
            self._upkeep,
            clock=clock,
            rng=rng,
            new_long_poll=lambda: app.session.create_long_poll(queue),
            slots=self._share,
            outage=outage,
            free=self._free,
            on_claimed=self._claimed,
        )
        self._lease = Heartbeat(
            jobs.keys,
            self._holds,
            options,
            clock=clock,
            new_connector=app.session.create_sync_connector,
            on_lost=self._lost,
            on_error=self._lease_failed,
        )

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return len(self._runner.running)

    def vitals(self) -> Sequence[ConsumerHealth]:
        """Return how the queue stands."""
        fetch = self._fetch
        stuck = sum(hold.is_resolved for hold in self._runner.running)
        works = self.running > stuck or self._runner.waiting or self._settle.pending_count
        return [
            ConsumerHealth(
                queue=self._queue,
                last_fetch_ms=fetch.last_fetch_ms,
                last_successful_fetch_ms=fetch.last_successful_fetch_ms,
                has_capacity=self._free() > 0,
                is_idle=fetch.is_queue_empty and not works,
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

    def report_now(self) -> ShutdownReport:
        """Return what is known of the jobs held, those whose end is not told as abandoned. From any thread."""
        held = [hold.job_id for hold in self._holds.snapshot()]
        return self._fates.snapshot([hold.job_id for hold in list(self._runner.running)], held=held)

    async def serve(self) -> ShutdownReport:
        """Run until asked to stop, until a part crashes, or until cancelled; then end in order."""
        services = self._services
        for service in services:
            service.start()
        slots = self._options.concurrency
        LOG.info("queue %s: the worker has started on %s, %d slots%s", self._queue, self._server, slots, self._knows)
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
        return report

    @property
    def _services(self) -> list[Service]:
        return [self._lease, self._settle, self._fetch, *self._upkeep.services]

    async def _until_stopped(self, services: Sequence[Service]) -> BaseException | None:
        stop = asyncio.ensure_future(self._stop_asked.wait())
        crash = asyncio.ensure_future(wait_for_first_crash(services))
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
        return min(self._share.free(), MAX_PENDING_ACKS + options.concurrency - self._settle.pending_count)

    def _claimed(self, holds: Sequence[ActiveJob]) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms >= holds[0].deadline_ms:
            LOG.warning(
                "queue %s: handed back, since the answer came after the lease: %s",
                self._queue,
                pluralize(len(holds), "job"),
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
        start = self._share.acquire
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
        self._fetch.slot_freed(is_last=not self._runner.running)

    def start_waiting_job(self) -> None:
        """Begin the job that waits for a slot, which it has been given."""
        # We are called in the context of the job that gave the slot back: its variables are no business of this one.
        hold = next(iter(self._runner.waiting))
        del self._runner.waiting[hold]
        self._context.copy().run(self._runner.start, hold)
        self._has_room()  # while a job waits, no other one is asked for

    def _hand_back(self, holds: Sequence[ActiveJob], *, until_ms: int) -> None:
        """Hand back attempts that never began; give that up at `until_ms`. The token makes it safe at any time."""
        for hold in holds:
            hold.is_resolved = True
            hold.deadline_ms = until_ms
            self._settle.add(PendingAck(hold, ReleaseAction()))

    def _ended(self, hold: ActiveJob, outcome: AckAction) -> None:
        """Decide about an attempt whose handler has ended."""
        if not hold.is_resolved:
            hold.is_resolved = True
            now_ms = self._clock.monotonic_ms()
            what = resolve_action(hold, outcome, now_ms=now_ms)
            if isinstance(what, DropAction):
                self._note_lost(hold, what.reason)
            else:
                self._settle.add(PendingAck(hold, what))
        if hold in self._runner.waiting:
            self._forget_waiting(hold)
        elif hold not in self._runner.running:  # its slot is free only when its handler has ended
            self._share.release()
            if self._share.notifies_on_release:
                return
        self._has_room()

    def _forget_waiting(self, hold: ActiveJob) -> None:
        """Give up an attempt that waits for a slot."""
        del self._runner.waiting[hold]
        self._share.discard_waiting()

    def _scheduled(self, job: JobId, delay_ms: int) -> None:
        self._desk.recently_scheduled.append(job)
        self._fetch.job_scheduled(delay_ms)

    def _lost(self, hold: ActiveJob) -> None:
        """Give up an attempt that is not ours any more, while its handler may still run."""
        if hold.is_resolved:
            return
        hold.is_resolved = True
        assert hold.lost_reason is not None
        self._note_lost(hold, hold.lost_reason)
        if hold in self._runner.waiting:
            self._forget_waiting(hold)
            self._has_room()
            return
        self._runner.cancel(hold, hold.lost_reason)

    def _note_lost(self, hold: ActiveJob, reason: str) -> None:
        self._counts.lost += 1
        self._holds.discard([hold])
        log_job_event(logging.ERROR, "lost", hold, "Job lease lost, its result is discarded: %s", reason)
        self._fates.record("lost", hold.job_id)

    def _lease_failed(self) -> None:
        self._counts.errors += 1

    # --- the end ----------------------------------------------------------------------------------------------------

    def _begin_to_stop(self) -> None:
        """Ask for no more work, tell handlers, and note from here on what becomes of each job. May be repeated."""
        self._fates.start()
        self._ledger.on_acked = self._fates.record_ack
        self._desk.is_stopping = True
        for service in (self._fetch, *self._upkeep.services):
            service.stop()

    async def _end_uncancelled(self) -> ShutdownReport:
        """End in order, and faster when cancelled meanwhile."""
        ending = asyncio.ensure_future(self._end_in_order())
        try:
            return await asyncio.shield(ending)
        except asyncio.CancelledError:
            self._at_once.set()
            await asyncio.wait({ending})
            raise

    async def _end_in_order(self) -> ShutdownReport:
        """Ask for no more, let jobs finish, hand back the rest, tell the last endings, and take down the parts."""
        cancel_timeout_ms = self._options.cancel_timeout_ms
        self._begin_to_stop()
        for hold in list(self._runner.waiting):
            self._forget_waiting(hold)
            self._hand_back([hold], until_ms=hold.deadline_ms)
        await self._grace()
        for hold in list(self._runner.running):
            self._runner.cancel(hold, "the worker is stopping")
        # An ask that is on its way may still bring jobs, which are leased: they are handed back.
        if not await self._fetch.join(timeout_ms=max(cancel_timeout_ms, LAST_WORDS_MS)):
            LOG.warning("queue %s: an ask for work got no answer; what it leased runs after its lease", self._queue)
        still_running = await self._hand_back_rest()
        self._settle.stop()
        await self._settle.join(timeout_ms=max(cancel_timeout_ms, LAST_WORDS_MS))
        for hold in self._settle.unacknowledged:
            self._fates.record("abandoned", hold.job_id)
        self._lease.stop()
        within_ms = max(cancel_timeout_ms, LAST_WORDS_MS)
        await asyncio.gather(*(each.join(timeout_ms=within_ms) for each in (self._lease, *self._upkeep.services)))
        self._runner.close()
        return self._fates.finish(still_running)

    async def _grace(self) -> None:
        """Wait until all handlers have ended, the grace is over, or a second stop was asked for."""
        if self._at_once.is_set() or not self._options.shutdown_timeout_ms:
            return
        idle = asyncio.ensure_future(self._runner.wait_idle())
        hurry = asyncio.ensure_future(self._at_once.wait())
        await asyncio.wait(
            {idle, hurry}, timeout=self._options.shutdown_timeout_ms / 1000, return_when=asyncio.FIRST_COMPLETED
        )
        for waiter in (idle, hurry):
            waiter.cancel()
        await asyncio.gather(idle, hurry, return_exceptions=True)

    async def _hand_back_rest(self) -> list[JobId]:
        """Wait a little for cancelled handlers; hand back the jobs of those that do not end, and return them."""
        if self._runner.running:
            await self._last_steps()
        still_running = []
        for hold in self._runner.running:
            still_running.append(hold.job_id)
            if not hold.is_resolved:
                hold.is_resolved = True
                hold.lost_reason = "the worker stopped and handed the job back"
                self._settle.add(PendingAck(hold, ReleaseAction()))
        return still_running

    async def _last_steps(self) -> None:
        """Give handlers time to end; when it is to be at once, next to none to those in threads, which may never do."""
        until_s = asyncio.get_running_loop().time() + self._options.cancel_timeout_ms / 1000
        idle = asyncio.ensure_future(self._runner.wait_idle())
        hurry = asyncio.ensure_future(self._at_once.wait())
        await _wait_until(until_s, {idle, hurry}, return_when=asyncio.FIRST_COMPLETED)
        if not idle.done():
            cancelled = {
                hold.asyncio_task
                for hold in self._runner.running
                if hold.asyncio_task is not None and not hold.in_thread
            }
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


class ConsumerSet:
    """Serves by a shift for each queue, made by `new_shift`. When one of them ends by itself, the others are stopped.

    `weights` say how slots are shared under load, or with `strict` only the order of the queues. `soon`
    is the loop's `call_soon`.
    """

    def __init__(
        self,
        weights: Mapping[str, int],
        new_consumer: Callable[[str, SlotAllocation], QueueConsumer],
        *,
        concurrency: int,
        strict: bool,
        call_soon: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        self._slots = SlotPool(weights, concurrency=concurrency, strict=strict)
        self._shifts: dict[str, QueueConsumer] = {}
        self._soon = asyncio.get_running_loop().call_soon if call_soon is None else call_soon
        self._is_telling = False
        for queue in weights:
            alone = len(weights) == 1
            share = ExclusiveSlots(concurrency) if alone else SharedSlots(self._slots, queue, self._changed)
            self._shifts[queue] = new_consumer(queue, share)

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return sum(shift.running for shift in self._shifts.values())

    def vitals(self) -> Sequence[ConsumerHealth]:
        """Return how each queue stands."""
        return [each for shift in self._shifts.values() for each in shift.vitals()]

    def asked_to_stop(self, times: int) -> None:
        """Stop gracefully (once) or at once (twice and more)."""
        for shift in self._shifts.values():
            shift.asked_to_stop(times)

    def report_now(self) -> ShutdownReport:
        """Return what is known of the jobs held, those whose end is not told as abandoned. From any thread."""
        return _together([shift.report_now() for shift in self._shifts.values()])

    async def serve(self) -> ShutdownReport:
        """Run until all have ended. Raises what made one of them crash, when all have."""
        serving = [asyncio.ensure_future(shift.serve()) for shift in self._shifts.values()]
        try:
            done, _ = await asyncio.wait(serving, return_when=asyncio.FIRST_COMPLETED)
            crashed = any(task.cancelled() or task.exception() is not None for task in done)
            self.asked_to_stop(2 if crashed else 1)
            await asyncio.wait(serving)
        except asyncio.CancelledError:
            for task in serving:
                task.cancel()
            await asyncio.wait(serving)
            raise
        return _together([task.result() for task in serving])

    def _changed(self) -> None:
        """Give slots to all jobs that wait for one, as far as they go, and have the queues that want more look.

        Those look once in a turn of the loop, however many jobs end in it.
        """
        while (name := self._slots.next_waiting()) is not None:
            self._shifts[name].start_waiting_job()
        if not self._is_telling:
            self._is_telling = True
            self._soon(self._tell)

    def _tell(self) -> None:
        self._is_telling = False
        for queue, share in self._slots.shares().items():
            if share:
                self._shifts[queue].slot_freed()


def _together(reports: Sequence[ShutdownReport]) -> ShutdownReport:
    """Return one report of all."""
    names = [field.name for field in fields(ShutdownReport)]
    return ShutdownReport(**{name: tuple(job for each in reports for job in getattr(each, name)) for name in names})
