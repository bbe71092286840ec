"""Registers the schedules that the code declares, when a worker starts, and tells of those that it declares no more.

What is declared as it stands moves nothing, however many workers start. What the code declares no more goes on, as long
as a worker knows its task: one that is older than its neighbours, or has another program's code, must not stop what
others need. It is told in the log, and `echomq schedule list` shows it, until somebody removes it.
"""

from collections.abc import AsyncIterator, Sequence
from typing import Final

from echomq.errors import ServerError
from echomq.records import NewSchedule, ScheduleChange, ScheduleRegistered, StoredSchedule
from echomq.scheduling import AsyncSchedules
from echomq.tasks.envelope import peek_task_name
from echomq.worker.chore import BatchResult
from echomq.worker.log import LOG
from echomq.worker.strangers import KnownTaskFilter

__all__ = ["ScheduleRegistrar"]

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
