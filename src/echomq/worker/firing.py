"""Fires what repeats: the schedules of the queue, and the repeatables that other speakers have registered.

A schedule whose tick cannot be fired, gets no job or is broken is told in the log and holds no other up. However many
workers fire at once, each tick of a schedule is fired once: the server compares the instant that the worker saw.

A worker of tasks fires only schedules whose tasks it knows (`strangers`).
"""

import logging
from math import inf
from typing import Final

from echomq.counted import pluralize
from echomq.records import FireDueResult, Occurrence, OccurrenceOutcome, ScheduleFired
from echomq.scheduling import AsyncSchedules
from echomq.worker.chore import BatchResult
from echomq.worker.counts import WorkerStats
from echomq.worker.log import LOG
from echomq.worker.lost_ticks import LostTicks
from echomq.worker.repeats import LogThrottle
from echomq.worker.strangers import KnownTaskFilter

__all__ = ["Scheduler"]

_INSERTED: Final = (OccurrenceOutcome.ENQUEUED, OccurrenceOutcome.DEAD)


class Scheduler:
    """The step of the chore that fires. `maintenance_batch_size` bounds it: schedules, and repeatables, 1 to 1000.

    Without `strangers` it fires all schedules.
    """

    def __init__(
        self,
        schedules: AsyncSchedules,
        counts: WorkerStats,
        *,
        maintenance_batch_size: int,
        task_filter: KnownTaskFilter | None = None,
    ) -> None:
        self._strangers = task_filter
        self._schedules = schedules
        self._counts = counts
        self._slice_size = maintenance_batch_size
        self._repeats = LogThrottle()
        self._lost = LostTicks()

    async def step(self) -> BatchResult:
        """Fire a slice of what is due. Raises what the server or the link does; repeating is safe."""
        done = await self._fire_due()
        for one in done.fired:
            self._note(one, done.now_ms)
        self._note_odd(done)
        moved, more = bool(done.fired or done.corrupt), done.more
        if done.repeats:
            fired, is_more = await self._fire_repeats(min(done.repeats, self._slice_size))
            moved, more = moved or fired, more or is_more
        next_ms = inf if done.next_at_ms is None else max(0, done.next_at_ms - done.now_ms)
        return BatchResult(moved=moved, more=more, next_ms=next_ms)

    async def _fire_due(self) -> FireDueResult:
        strangers = self._strangers
        if strangers is None:
            return await self._schedules.fire_due(limit=self._slice_size)
        done = await self._schedules.fire_due(
            limit=self._slice_size, after=strangers.cursor, predicate=strangers.is_known
        )
        strangers.advance(done.cursor, done.now_ms)
        return done

    async def _fire_repeats(self, limit: int) -> tuple[bool, bool]:
        """Fire repeatables of other speakers, and say whether any was, and whether others are due."""
        done = await self._schedules.fire_repeats(limit=limit)
        self._counts.fired += len(done.occurrences)
        for name, job in done.occurrences:
            LOG.debug("queue %s: repeatable %r: job %s", self._schedules.queue, _text(name), job)
        if done.corrupt:
            names = ", ".join(map(_text, done.corrupt))
            self._warn(f"the repeatables {names} of another program are broken and are not fired")
        return bool(done.occurrences), done.more

    # --- telling ----------------------------------------------------------------------------------------------------

    def _note(self, fired: ScheduleFired, now_ms: int) -> None:
        inserted = [one for one in fired.occurrences if one.outcome in _INSERTED]
        self._counts.fired += len(inserted)
        self._counts.skipped += fired.dropped + len(fired.occurrences) - len(inserted)
        for one in fired.occurrences:
            self._note_tick(fired.name, one)
        if fired.dropped and (lost := self._lost.to_tell(fired.name, fired.dropped, now_ms)):
            missed = pluralize(lost, "tick")
            LOG.warning("queue %s: schedule %s: no job for %s that nobody fired", self._queue, fired.name, missed)

    def _note_tick(self, name: str, one: Occurrence) -> None:
        if one.outcome is OccurrenceOutcome.ENQUEUED:
            LOG.debug("queue %s: schedule %s: job %s for its tick at %d", self._queue, name, one.job_id, one.tick_ms)
        elif one.outcome is OccurrenceOutcome.OVERLAP:
            LOG.info(
                "queue %s: schedule %s: its tick at %d gets no job, since that of the last one waits or runs still",
                self._queue,
                name,
                one.tick_ms,
            )
        elif one.outcome is OccurrenceOutcome.DEAD:
            LOG.error("queue %s: schedule %s: job %s is dead, its lane is damaged", self._queue, name, one.job_id)
        else:
            LOG.error("queue %s: schedule %s: its tick at %d got no job", self._queue, name, one.tick_ms)

    def _note_odd(self, done: FireDueResult) -> None:
        """Tell what could not be fired. What stays so is told again ever more seldom."""
        for name in done.corrupt:
            LOG.error("queue %s: the record of schedule %s is damaged, it is not fired any more", self._queue, name)
        self._counts.broken += len(done.corrupt)
        self._counts.errors += len(done.failed)
        odd = [f"schedule {name} was refused by the server and is tried again: {error}" for name, error in done.failed]
        odd += [f"schedule {name} cannot be read by this worker: {why}" for name, why in done.unreadable]
        if odd:
            self._warn("; ".join(odd))
        elif not done.repeats:
            self._repeats.reset()

    def _warn(self, what: str) -> None:
        level = logging.WARNING if self._repeats.should_log(what) else logging.DEBUG
        LOG.log(level, "queue %s: %s", self._queue, what)

    @property
    def _queue(self) -> str:
        return self._schedules.queue


def _text(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")
