"""How jobs that nobody holds move on or go away: the protocol face for asyncio.

`blocking_jobs/moving.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Sequence

from echomq.ids import JobId
from echomq.jobs.part import Part
from echomq.records import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Gone,
    Locked,
    NotDead,
    NotScheduled,
    Promoted,
    PromotedMany,
    Purged,
    Reaped,
    Removed,
    Repaired,
    Reprocessed,
    ReprocessedMany,
    Rescheduled,
)
from echomq.transitions.cancel import cancel
from echomq.transitions.promote import promote
from echomq.transitions.promote_now import promote_now
from echomq.transitions.purge import purge
from echomq.transitions.reap import reap
from echomq.transitions.remove import remove
from echomq.transitions.repair import repair
from echomq.transitions.reprocess import reprocess
from echomq.transitions.reprocess_many import reprocess_many
from echomq.transitions.reschedule import reschedule

__all__ = ["Moving"]


class Moving(Part):
    """What moves and removes jobs."""

    async def reschedule(
        self, job_id: JobId | str, *, delay_ms: int | None = None, at_ms: int | None = None
    ) -> Rescheduled | NotScheduled | Gone:
        """Give a scheduled job another instant, sooner or later (ours)."""
        return await self._executor.run(reschedule(self._keys, JobId.parse(job_id), delay_ms=delay_ms, at_ms=at_ms))

    async def promote(self, *, limit: int = 100) -> PromotedMany:
        """Make due jobs ready, the longest due first, at most `limit` (protocol 4.9). A worker does this by itself."""
        return await self._executor.run(promote(self._keys, limit=limit))

    async def promote_now(self, job_id: JobId | str) -> Promoted | NotScheduled | Gone:
        """Make one scheduled job ready at once (ours)."""
        return await self._executor.run(promote_now(self._keys, JobId.parse(job_id)))

    async def reap(self, *, limit: int = 100, max_attempts: int | None = None, track_starts: bool = False) -> Reaped:
        """Take back jobs whose lease lapsed (protocol 4.10). A worker does this by itself.

        A job that has spent its attempts goes to `dead`: by its own cap, or else by `max_attempts`, if that is given.
        `track_starts`: whoever runs the jobs calls `begin`, so that none dies of what ended its worker before it began.
        """
        return await self._executor.run(
            reap(self._keys, limit=limit, max_attempts=max_attempts, track_starts=track_starts)
        )

    async def remove(self, job_id: JobId | str, *, dedup_id: str | None = None) -> Removed | Gone | Locked:
        """Delete a job from wherever it is, with its logs, result and, if named, its dedup key (protocol 4.14)."""
        return await self._executor.run(remove(self._keys, JobId.parse(job_id), dedup_id=dedup_id))

    async def cancel(
        self, job_id: JobId | str, *, reason: str = ""
    ) -> Cancelled | CancelRequested | AlreadyDead | Gone | Locked:
        """Take a job back: one that waits is deleted, and who runs one is asked to end it (ours).

        A flow parent is told of a cancelled child as of a dead one. `remove` deletes a job from wherever it is.
        """
        return await self._executor.run(cancel(self._keys, JobId.parse(job_id), reason=reason))

    async def reprocess(self, job_id: JobId | str, *, reset_attempts: bool = False) -> Reprocessed | NotDead | Gone:
        """Make a dead job ready again (protocol 4.15). With `reset_attempts` its cap counts from zero again."""
        return await self._executor.run(reprocess(self._keys, JobId.parse(job_id), reset_attempts=reset_attempts))

    async def reprocess_many(
        self,
        *,
        limit: int = 100,
        after: JobId | None = None,
        reset_attempts: bool = False,
        skip_reasons: Sequence[str] = (),
    ) -> ReprocessedMany:
        """Make a slice of the dead ready again, oldest first. Call again with the answer's `after` (ours).

        Those that somebody cancelled are dead too: `spared=("cancelled", "expired")` leaves what did not fail.
        """
        return await self._executor.run(
            reprocess_many(
                self._keys, limit=limit, after=after, reset_attempts=reset_attempts, skip_reasons=skip_reasons
            )
        )

    async def purge(self, *, age_ms: int, limit: int = 100, after: JobId | None = None) -> Purged:
        """Delete a slice of those dead for `age_ms` or longer. Call again with the answer's `after` (ours)."""
        return await self._executor.run(purge(self._keys, age_ms=age_ms, limit=limit, after=after))

    async def repair(self, *, cursor: str | None = None, budget: int = 1000) -> Repaired:
        """Put back jobs that are in no set, after somebody deleted entries by hand (ours).

        Walks the keyspace in slices: for operators, not for a hot path. Call again with the answer's `cursor`.
        """
        return await self._executor.run(repair(self._keys, cursor=cursor, budget=budget))
