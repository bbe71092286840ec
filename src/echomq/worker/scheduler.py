"""Fires what repeats: the schedules of the queue, and the repeatables that other speakers have registered.

A schedule whose tick cannot be fired, gets no job or is broken is told in the log and holds no other up. However many
workers fire at once, each tick of a schedule is fired once: the server compares the instant that the worker saw.

A worker of tasks fires only schedules whose tasks it knows (`strangers`).

Registers the schedules that the code declares, when a worker starts, and tells of those that it declares no more.

What is declared as it stands moves nothing, however many workers start. What the code declares no more goes on, as long
as a worker knows its task: one that is older than its neighbours, or has another program's code, must not stop what
others need. It is told in the log, and `echomq schedule list` shows it, until somebody removes it.

The schedules whose tasks a worker does not know: it leaves them to workers that do, and says so once for each.

Fired all the same, a schedule whose task was renamed or deleted would make jobs that nobody can run, for ever.
"""

import logging
from collections.abc import AsyncIterator, Sequence
from math import inf
from typing import Final

from echomq._utils.log_throttle import LogThrottle, LostTicks
from echomq._utils.text import pluralize
from echomq.client._async.schedules import AsyncSchedules
from echomq.errors import ServerError
from echomq.protocol.records import (
    FireDueResult,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    ScheduleChange,
    ScheduleCursor,
    ScheduleFired,
    ScheduleRegistered,
    StoredSchedule,
)
from echomq.tasks.serialization.envelope import peek_task_name
from echomq.worker.log import LOG
from echomq.worker.service import BatchResult
from echomq.worker.stats import WorkerStats

__all__ = ["KnownTaskFilter", "ScheduleRegistrar", "Scheduler"]


_ROUND_MS = 15_000
_ROUND_MS_EACH = 10


class KnownTaskFilter:
    """Those of one queue. `tasks` are the names of all tasks that the worker knows.

    They stay due, and so lie before all others that are. `after` is the place behind them from which on to look. Now
    and then it is None, since a stranger may have been declared anew, with a task that is known; the more there are the
    more seldom, so that they cost no more than a read in 10 ms.
    """

    def __init__(self, queue: str, tasks: frozenset[str]) -> None:
        self._queue = queue
        self._tasks = tasks
        self._told: set[str] = set()
        self._began_ms = 0
        self.cursor: ScheduleCursor | None = None

    def is_known(self, stored: StoredSchedule) -> bool:
        """Whether the worker fires it: its jobs are for a task that it knows, or for none. Tells the log of others."""
        task = peek_task_name(stored.payload)
        if task is None or task in self._tasks:
            return True
        if stored.name not in self._told:
            self._told.add(stored.name)
            LOG.warning(
                "queue %s: schedule %s is for the task %s, which this worker does not know: it is left to workers that"
                " do; if there are none any more, `echomq schedule remove %s %s` ends it",
                self._queue,
                stored.name,
                task,
                self._queue,
                stored.name,
            )
        return False

    def advance(self, left: ScheduleCursor | None, now_ms: int) -> None:
        """Say up to which place a step has left some, at this instant of the server's clock."""
        if self.cursor is None:
            self._began_ms = now_ms
        self.cursor = left or self.cursor
        if not 0 <= now_ms - self._began_ms < max(_ROUND_MS, _ROUND_MS_EACH * len(self._told)):
            self.cursor = None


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


MAX_SCHEDULES_SCANNED: Final = 2000
"""How many schedules of a queue are looked at for what is declared no more."""


class ScheduleRegistrar:
    """Declares the schedules of one queue, once. `tasks` and `sources` are the names and modules of all tasks here.

    `strangers` are the schedules that are for other tasks, which nobody here fires.
    """

    def __init__(
        self,
        schedules: AsyncSchedules,
        declared: Sequence[NewSchedule],
        *,
        tasks: frozenset[str],
        sources: frozenset[str],
    ) -> None:
        self._schedules = schedules
        self._declared = declared
        self._names = frozenset(one.name for one in declared)
        self._tasks = tasks
        self._sources = sources
        self.is_done = False
        self.task_filter = KnownTaskFilter(schedules.queue, tasks)

    async def step(self) -> BatchResult:
        """Register what is declared. Raises what the server or the link does, when all were tried; safe to repeat."""
        before = {one.name: one async for one in self._stored()}
        answers = await self._register()
        self.task_filter.cursor = None  # one of them may be declared with a task of ours now
        for answer in answers:
            self._tell(answer, before.get(answer.name))
        for stored in before.values():
            if self._is_gone(stored) and self.task_filter.is_known(stored):
                self._tell_gone(stored)
        self.is_done = True
        return BatchResult(moved=any(answer.change is not ScheduleChange.KEPT for answer in answers), more=False)

    async def _register(self) -> list[ScheduleRegistered]:
        try:
            return await self._schedules.register_many(self._declared)
        except ServerError:
            return await self._register_each()

    async def _register_each(self) -> list[ScheduleRegistered]:
        """One whose record is damaged keeps no other from being declared."""
        answers: list[ScheduleRegistered] = []
        refused: ServerError | None = None
        for one in self._declared:
            try:
                answers += await self._schedules.register_many([one])
            except ServerError as error:
                refused = refused or error
        if refused is not None:
            raise refused
        return answers

    async def _stored(self) -> AsyncIterator[StoredSchedule]:
        left = MAX_SCHEDULES_SCANNED
        async for stored in self._schedules.list_all():
            yield stored
            left -= 1
            if not left:
                return

    def _is_gone(self, stored: StoredSchedule) -> bool:
        """Whether code of ours declared it, and does so no more. That of other programs is not ours to judge."""
        if stored.source is None or stored.name in self._names:
            return False
        return stored.source in self._sources or peek_task_name(stored.payload) in self._tasks

    def _tell(self, answer: ScheduleRegistered, before: StoredSchedule | None) -> None:
        if answer.change is ScheduleChange.KEPT:
            return
        source = next(one.source for one in self._declared if one.name == answer.name)
        other = before.source if before is not None and before.source != source else None
        LOG.info(
            "queue %s: schedule %s was %s as %s declares it%s%s",
            self._schedules.queue,
            answer.name,
            answer.change,
            source,
            "" if other is None else f", which {other} declared before",
            ", and is paused" if answer.next_at_ms is None else "",
        )

    def _tell_gone(self, stored: StoredSchedule) -> None:
        LOG.warning(
            "queue %s: the code declares schedule %s no more (%s did), and it goes on:"
            " `echomq schedule remove %s %s` ends it",
            self._schedules.queue,
            stored.name,
            stored.source,
            self._schedules.queue,
            stored.name,
        )
