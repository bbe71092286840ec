"""Dead-lettering of jobs that have no attempts left."""

from dataclasses import dataclass

from echomq.testing.model.lib.flows import Parent, load_parent
from echomq.testing.model.lib.jobs import Job, increment_metric
from echomq.testing.model.lib.watchers import Watchers
from echomq.testing.model.store.types import ZSet

__all__ = ["DeadLetter"]


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """The validated keys that dead-lettering one job writes. Used by `retry` and `reap`."""

    job: Job
    parent: Parent | None
    dead: ZSet

    @classmethod
    def of(cls, job: Job) -> "DeadLetter":
        """Load and validate the keys. Raises `CorruptDataError`."""
        return cls(job, load_parent(job), job.script.zset(b"dead"))

    def apply(self, error: bytes) -> None:
        """Dead-letter the job, which must have left `active`, and notify its parent and watchers."""
        row, space = self.job.row, self.job.space
        row.set(b"last_error", error)
        row.set(b"state", b"dead")
        row.set(b"died_at", space.now_ms)
        self.dead.add(self.job.id, 0)
        increment_metric(space, self.job.names, b"failed")
        if self.parent is not None:
            self.parent.died(self.job, error, now_ms=space.now_ms)
        Watchers(self.job).notify_dead(error)
