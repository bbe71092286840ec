"""What holds for a whole queue, its pause and its ceiling, and its emptying: the protocol face for asyncio.

`blocking_jobs/whole.py` is made from this file by `tools/blocking.py`; change this one.
"""

from echomq.batches import MAX_BATCH_SIZE
from echomq.jobs.part import Part
from echomq.records import (
    ConcurrencyUpdated,
    Drained,
    HasActiveJobs,
    MoreToObliterate,
    NotPaused,
    Obliterated,
    Paused,
    Resumed,
)
from echomq.transitions.drain import drain
from echomq.transitions.is_paused import is_paused
from echomq.transitions.obliterate import obliterate
from echomq.transitions.pause import pause
from echomq.transitions.resume import resume
from echomq.transitions.set_concurrency import set_concurrency

__all__ = ["Whole"]


class Whole(Part):
    """What is done with all jobs of a queue at once."""

    async def pause(self) -> Paused:
        """Pause the queue: claims answer `Paused`, running jobs go on (protocol 4.18.2). Safe to repeat."""
        return await self._executor.run(pause(self._keys))

    async def resume(self) -> Resumed:
        """End a pause (protocol 4.18.2). Safe to repeat."""
        return await self._executor.run(resume(self._keys))

    async def is_paused(self) -> bool:
        """Return whether the queue is paused (protocol 4.18.2)."""
        return await self._executor.run(is_paused(self._keys))

    async def set_concurrency(self, limit: int | None) -> ConcurrencyUpdated:
        """Set how many jobs of the queue may be in flight at once, or take the ceiling away with None (ours).

        `take` and `claim_many` honour it, so workers do; the published claims do not. A lower ceiling ends nothing that
        runs. Safe to repeat.
        """
        return await self._executor.run(set_concurrency(self._keys, limit))

    async def drain(self, *, schedule: bool = False, limit: int = MAX_BATCH_SIZE) -> Drained:
        """Delete a slice of the waiting jobs, and of the scheduled ones if asked (protocol 4.18.3).

        The lanes keep theirs: `AsyncLanes.drain`.
        """
        return await self._executor.run(drain(self._keys, schedule=schedule, limit=limit))

    async def obliterate(
        self, *, force: bool = False, budget: int = MAX_BATCH_SIZE, cursor: str | None = None
    ) -> Obliterated | MoreToObliterate | NotPaused | HasActiveJobs:
        """Delete a slice of a paused queue with all it has. Call again with the answer's `cursor` (protocol 4.18.4).

        Pause it first: the answer is `NotPaused` else, also with `force`, and nothing was deleted. `HasActiveJobs` means
        that jobs are running; `force` deletes them too.
        """
        return await self._executor.run(obliterate(self._keys, force=force, budget=budget, cursor=cursor))
