"""The schedules whose tasks a worker does not know: it leaves them to workers that do, and says so once for each.

Fired all the same, a schedule whose task was renamed or deleted would make jobs that nobody can run, for ever.
"""

from echomq.records import ScheduleCursor, StoredSchedule
from echomq.tasks.envelope import peek_task_name
from echomq.worker.log import LOG

__all__ = ["KnownTaskFilter"]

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
