"""Notices jumps of the server's clock, and corrects the times that they leave behind. See docs/reference/clocks.md.

A worker compares the server's clock with its own before each step that a false time would make destructive. The
correction does not depend on that: a time that is further away than its own period is wrong in any case.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Final, Generic, NamedTuple, TypeVar

from echomq._utils.text import pluralize
from echomq.engine.session.server_clock import ServerClock
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.job import QueueResources
from echomq.engine.worker.log import LOG
from echomq.engine.worker.service import BatchResult, PeriodicService, ServiceContext
from echomq.errors import EchoMQError
from echomq.protocol.clock.calls import CLOCK_TOLERANCE_MS, ClockState, check_clock, record_jump, rewind_times
from echomq.protocol.monitoring.calls import describe_jump, mark_jump
from echomq.protocol.schedules.calls import list_schedules, rewind_schedule
from echomq.protocol.schedules.records import ScheduleCursor, StoredSchedule

CursorT = TypeVar("CursorT")

_SWEEPS_PER_BATCH: Final = 4
_SWEEPS_PER_PLAIN_BATCH: Final = 20
_MAX_SHARED_AGE_MS: Final = 10_000
_MAX_SWEEP_GAP_MS: Final = 30_000
_MARK_RETRY_MS: Final = 15_000
_SLOW_READING_MS: Final = 2_000


class Reading(NamedTuple):
    """How far the server's clock, without the recorded jumps, is ahead of each local clock, to within `error_ms`."""

    monotonic_ms: int
    wall_ms: int
    error_ms: int = 0

    def without(self, jump_ms: int) -> "Reading":
        """Return this reading as it is once a jump has been recorded."""
        return Reading(self.monotonic_ms - jump_ms, self.wall_ms - jump_ms, self.error_ms)


def measure_jump(before: Reading, after: Reading) -> int | None:
    """Return how far the server's clock has jumped, None if it has not, or 0 if there is no telling.

    The monotonic clock stops while a machine sleeps. That looks the same as if both wall clocks had jumped ahead.
    """
    tolerance_ms = CLOCK_TOLERANCE_MS + before.error_ms + after.error_ms
    gain_ms, wall_gain_ms = after.monotonic_ms - before.monotonic_ms, after.wall_ms - before.wall_ms
    if abs(gain_ms) <= tolerance_ms:
        return None
    if gain_ms < 0:
        return gain_ms
    return min(gain_ms, wall_gain_ms) if wall_gain_ms > tolerance_ms else 0


def measure_unrecorded_jump(old: ClockState, before: Reading, new: ClockState, after: Reading) -> int | None:
    """Like `measure_jump`, but allow for a worker that has started between a jump and its record.

    To that worker, the record looks like the opposite jump. It and the older ones would contradict each other forever.
    """
    if new.recorded_at_ms != old.recorded_at_ms and measure_jump(before, after) is not None:
        corrected = before.without(new.total_ms - old.total_ms)
        gain_ms, error_ms = after.monotonic_ms - corrected.monotonic_ms, before.error_ms + after.error_ms + 1
        if old.now_ms + gain_ms - error_ms <= new.recorded_at_ms <= new.now_ms:  # No jump has followed the record.
            return None
        if old.now_ms <= new.recorded_at_ms <= new.now_ms - gain_ms + error_ms:  # Its jump had preceded `before`.
            before = corrected
    return measure_jump(before, after)


def find_earlier_run(schedule: StoredSchedule, now_ms: int) -> int | None:
    """Return the tick that should be a schedule's next run, if the stored one is later. Its last tick never repeats."""
    if schedule.error or schedule.trigger is None or schedule.next_at_ms is None:
        return None
    ticks = (tick for tick in schedule.trigger.runs_after(now_ms) if tick != schedule.last_tick_ms)
    tick = next(ticks, None)
    return tick if tick is not None and tick + CLOCK_TOLERANCE_MS < schedule.next_at_ms else None


class _Scan(Generic[CursorT]):
    """Examines one batch of stored times per trigger, and all of them after a jump or once it finds a wrong one."""

    def __init__(
        self,
        context: ServiceContext,
        noun: str,
        rewind: Callable[[CursorT | None], Awaitable[tuple[int, CursorT | None]]],
    ) -> None:
        self.service = PeriodicService(context, f"{noun} check", self._step)
        self._queue = context.queue
        self._noun = noun
        self._rewind = rewind
        self._cursor: CursorT | None = None
        self._passes_left = self._corrected = 0

    def examine_all(self) -> None:
        self._passes_left = 2  # The rest of the current pass, and a whole one.
        self.service.trigger()

    async def _step(self) -> BatchResult:
        count, self._cursor = await self._rewind(self._cursor)
        self._corrected += count
        if count and not self._passes_left:
            self._passes_left = 2
        if self._cursor is None and self._passes_left:
            self._passes_left -= 1
        if self._corrected and not self._passes_left:
            message = "Queue %s: brought forward %s, because the server's clock has gone back"
            LOG.warning(message, self._queue, pluralize(self._corrected, self._noun))
            self._corrected = 0
        return BatchResult(moved=False, more=self._passes_left > 0)


class ClockMonitor(Feature):
    """Watches the clock of one queue's server. The monitors of a worker have the same `shared_lock`."""

    def __init__(
        self,
        queue: QueueResources,
        server_clock: ServerClock,
        context: ServiceContext,
        *,
        lease_ms: int,
        shared_lock: asyncio.Lock,
    ) -> None:
        self._queue = queue
        self._server_clock = server_clock
        self._lease_ms = lease_ms
        self._shared_lock = shared_lock
        self._reading: Reading | None = None
        self._state = ClockState(0, 0, is_suspended=False)
        self._total_ms = self._sweeps = self._swept_at_ms = self._last_jump_ms = 0
        self._is_plain = False
        self._times = _Scan[bytes](context, "stored time", lambda cursor: queue.run(rewind_times, cursor=cursor))
        self._schedules = _Scan[ScheduleCursor](context, "schedule", self._rewind_schedules)
        self._watcher = PeriodicService(context, "clock check", self._watch)
        self._marker = PeriodicService(context, "clock report", self._mark)
        standby = PeriodicService(context, "standby clock check", self._stand_by, interval_ms=_MAX_SWEEP_GAP_MS)
        self.services = [standby, self._watcher, self._marker, self._times.service, self._schedules.service]

    def sweep(self, in_use: Collection[str]) -> None:
        """Check the clock, and now and then look for the traces of a jump that no worker has seen."""
        self._is_plain = not in_use
        self._watcher.trigger()
        swept_at_ms, self._swept_at_ms = self._swept_at_ms, self._server_clock.local.monotonic_ms()
        if self._swept_at_ms - swept_at_ms > _MAX_SWEEP_GAP_MS:  # It has taken over, and may have missed a whole jump.
            self._sweeps = 0
        if self._sweeps % (_SWEEPS_PER_BATCH if in_use else _SWEEPS_PER_PLAIN_BATCH) == 0:
            self._times.service.trigger()
            if "schedules" in in_use:
                self._schedules.service.trigger()
        self._sweeps += 1

    def stop(self) -> None:
        """Leave the rest to other workers."""
        for service in self.services:
            service.stop()

    async def before_reap(self) -> bool:
        """Keep a jump from expiring the leases of running jobs."""
        await self.check()
        return True

    async def check(self) -> ClockState:
        """Record any jump since the last call. Whatever deletes by age must be given the time in the result."""
        state, reading = await self._read()
        if reading.error_ms > _SLOW_READING_MS:  # It has waited for a connection.
            state, reading = await self._read()
        if self._reading is None or (self._total_ms and not state.total_ms):  # The record may have been lost.
            # There is nothing to compare with but the local wall clock, which may be the wrong one.
            jump_ms = 0 if reading.wall_ms + state.total_ms > CLOCK_TOLERANCE_MS + reading.error_ms else None
        else:
            jump_ms = measure_unrecorded_jump(self._state, self._reading, state, reading)
        checked_ms = state.now_ms
        if jump_ms:  # It may exactly undo one that another worker has recorded since the last call.
            self._total_ms = state.total_ms
        if jump_ms is not None:
            total_ms = state.total_ms
            state = await self._queue.run(record_jump, jump_ms, total_ms=total_ms, lease_ms=self._lease_ms)
            reading = reading.without(state.total_ms - total_ms)
        is_new = state.total_ms != self._total_ms  # Several calls can find the same jump.
        self._state, self._reading, self._total_ms = state, reading, state.total_ms
        if is_new:
            self._server_clock.expire(0)
        if jump_ms and is_new:
            self._times.examine_all()
            self._schedules.examine_all()
            self._last_jump_ms = jump_ms
            self._marker.trigger()
            message = "Queue %s: %s. Nothing is purged for its age for an hour"
            LOG.error(message, self._queue.keys.label, describe_jump(jump_ms))
        elif jump_ms == 0 and state.is_suspended:
            LOG.info("Queue %s: cannot confirm the server's time, so purging waits for an hour", self._queue.keys.label)
        return state._replace(now_ms=checked_ms)

    async def _read(self) -> tuple[ClockState, Reading]:
        clock = self._server_clock.local
        sent_at_ms = clock.monotonic_ms()
        state = await self._queue.run(check_clock)
        return state, self._compare(state.now_ms - state.total_ms, clock.monotonic_ms() - sent_at_ms)

    def _compare(self, server_ms: int, error_ms: int = 0) -> Reading:
        clock = self._server_clock.local
        return Reading(server_ms - clock.monotonic_ms(), server_ms - clock.unix_ms(), error_ms)

    async def _mark(self) -> BatchResult:
        """Store the latest jump for the doctor and the dashboard."""
        if jump_ms := self._last_jump_ms:
            call = mark_jump(self._queue.keys.namespace, jump_ms, now_ms=self._state.recorded_at_ms)
            try:
                await self._queue.runner.run(call)
            except EchoMQError:  # The server may be full.
                self._marker.trigger_in(_MARK_RETRY_MS)
        return BatchResult(moved=False, more=False)

    async def _watch(self) -> BatchResult:
        # The queues that use no feature share one reading.
        if not (self._is_plain and await self._matches_shared_reading(_MAX_SHARED_AGE_MS)):
            await self.check()
        return BatchResult(moved=False, more=False)

    async def _stand_by(self) -> BatchResult:
        """Watch while another worker leads, because that one may have started after a jump."""
        is_leading = self._server_clock.local.monotonic_ms() - self._swept_at_ms <= _MAX_SWEEP_GAP_MS
        if not is_leading and not await self._matches_shared_reading(_MAX_SWEEP_GAP_MS):
            await self.check()
        return BatchResult(moved=False, more=False)

    async def _matches_shared_reading(self, max_age_ms: int) -> bool:
        if self._reading is None:
            return False
        async with self._shared_lock:
            self._server_clock.expire(max_age_ms)
            shared = self._compare(await self._server_clock.anow_ms() - self._total_ms)
        return measure_jump(self._reading, shared) is None

    async def _rewind_schedules(self, cursor: ScheduleCursor | None) -> tuple[int, ScheduleCursor | None]:
        page, count = await self._queue.run(list_schedules, after=cursor), 0
        for schedule in page.schedules:
            if schedule.next_at_ms and (tick := find_earlier_run(schedule, page.now_ms)):
                count += await self._queue.run(rewind_schedule, schedule.name, due_ms=schedule.next_at_ms, next_ms=tick)
        return count, page.after
