"""How attempts at jobs begin, go on and end: the protocol face for plain blocking code.

Made from `jobs/attempts.py` by `tools/blocking.py`; change that one.
"""

from collections.abc import Sequence

from echomq.batches import BATCH_MAX, in_batches
from echomq.blocking_jobs.part import Part
from echomq.codec import check_size
from echomq.ids import JobId
from echomq.records import (
    Broken,
    Claimed,
    ClaimedMany,
    Completed,
    Completion,
    Dead,
    Delayed,
    Empty,
    Extended,
    Gone,
    NotExtended,
    Paused,
    Released,
    Revisited,
    Scheduled,
    Stale,
    Taken,
    Token,
    Updated,
)
from echomq.transitions.begin import begin
from echomq.transitions.claim import claim
from echomq.transitions.claim_many import claim_many
from echomq.transitions.complete import complete
from echomq.transitions.complete_many import complete_many
from echomq.transitions.delay import delay
from echomq.transitions.extend import extend
from echomq.transitions.extend_many import extend_many
from echomq.transitions.is_paused import is_paused
from echomq.transitions.release import release
from echomq.transitions.retry import bury, retry
from echomq.transitions.revisit import revisit
from echomq.transitions.save_checkpoint import save_checkpoint
from echomq.transitions.take import take
from echomq.transitions.wake import wake

__all__ = ["Attempts"]


class Attempts(Part):
    """What a worker calls about the jobs that it holds."""

    def claim(self, *, lease_ms: int) -> Claimed | Empty | Paused:
        """Lease the oldest ready job that has no lane, for `lease_ms` (protocol 4.4). Asks for the pause first.

        `Claimed.token` is the attempt's number: every later call about this attempt carries it. Not repeatable: after
        `Unknown`, the job that may have been leased comes back when its lease lapses.
        """
        if self._runner.run(is_paused(self._keys)):
            return Paused()
        return self._runner.run(claim(self._keys, lease_ms=lease_ms))

    def claim_many(self, *, lease_ms: int, size: int) -> ClaimedMany | Paused:
        """Lease up to `size` ready jobs of no lane (1..1000) on one deadline (ours).

        The pause is tested in the same step. `take` serves lanes too.
        """
        return self._runner.run(claim_many(self._keys, lease_ms=lease_ms, size=size))

    def take(
        self, *, lease_ms: int, size: int, worth: bytes = b"", watcher: str | None = None, park_ms: int = 1000
    ) -> Taken | Paused:
        """Lease up to `size` ready jobs (1..1000), lane by lane and the flat set in turns, on one deadline (ours).

        The worker's claim. Repeat it at once while the answer says `more`; call `promote` and `reap` when it says
        `due`; else wait for a wake-up, `wait_ms` at most. `worth` is the text of the wake-up that the caller got, or
        ``b"beat"`` when it waited and none came. A caller that names itself as `watcher` may be told to watch for due
        and lapsed jobs; one that goes away then calls `wake`. Not repeatable, like `claim`.
        """
        return self._runner.run(
            take(self._keys, lease_ms=lease_ms, size=size, worth=worth, watcher=watcher, park_ms=park_ms)
        )

    def wake(self, *, worth: int, watcher: str | None = None) -> bool:
        """Pass a wake-up of `worth` jobs (1..1000) on, and stop watching, before the caller waits no more (ours).

        Returns whether one was left; none is where nothing waits or where one lies already. Safe to repeat.
        """
        return self._runner.run(wake(self._keys, worth=worth, watcher=watcher))

    def complete(
        self, job: JobId | str, token: Token, *, result: bytes | None = None, result_ttl_ms: int | None = None
    ) -> Completed | Gone | Stale:
        """Report a job as done (protocol 4.6). With `result_ttl_ms` the result is kept for that long, for `result`.

        `Stale`: another attempt decides about the job now, and your result was refused. `Gone`: it was completed or
        removed.
        """
        if result is not None:
            check_size("result", result, self._payload_bytes_max)
        return self._runner.run(
            complete(self._keys, JobId.parse(job), token, result=result, result_ttl_ms=result_ttl_ms)
        )

    def complete_many(self, items: Sequence[Completion]) -> list[Completed | Gone | Stale | Broken]:
        """Report many jobs as done, each on its own, in one round trip; one answer for each, in order (ours)."""
        for item in items:
            if item.result is not None:
                check_size("result", item.result, self._payload_bytes_max)
        calls = [complete_many(self._keys, batch) for batch in in_batches(items, _result_bytes)]
        return [answer for slice_ in self._all(calls) for answer in slice_]

    def retry(
        self, job: JobId | str, token: Token, *, delay_ms: int, max_attempts: int, error: str
    ) -> Scheduled | Dead | Stale:
        """Report an attempt as failed (protocol 4.7): again after `delay_ms`, or dead when its attempts are spent.

        The job's own `max_attempts` takes the place of the argument, except that 0 means dead at once.
        """
        return self._runner.run(
            retry(self._keys, JobId.parse(job), token, delay_ms=delay_ms, max_attempts=max_attempts, error=error)
        )

    def bury(self, job: JobId | str, token: Token, *, error: str) -> Dead | Gone | Stale:
        """Report an attempt as failed for good: the job is dead now, whatever attempts it has left (protocol 4.7)."""
        return self._runner.run(bury(self._keys, JobId.parse(job), token, error=error))

    def release(self, job: JobId | str, token: Token, *, unbegun: bool = False) -> Released | Stale | Gone:
        """Give a leased job back, ready at once, without spending the attempt (ours).

        `unbegun` says that nothing of its work was begun, so that it may still expire.
        """
        return self._runner.run(release(self._keys, JobId.parse(job), token, unbegun=unbegun))

    def delay(
        self,
        job: JobId | str,
        token: Token,
        *,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        unspent: bool = False,
        unknown: int | None = None,
    ) -> Delayed | Gone | Stale:
        """Postpone a leased job (protocol 4.8). With `unspent` this attempt does not count against the cap.

        `unknown`: how often in a row whoever claimed it did not know its task, this time included. `revisit` tells it.
        """
        return self._runner.run(
            delay(
                self._keys,
                JobId.parse(job),
                token,
                delay_ms=delay_ms,
                at_ms=at_ms,
                unspent=unspent,
                unknown=unknown,
            )
        )

    def extend(self, job: JobId | str, token: Token, *, lease_ms: int) -> Extended | Gone | Stale:
        """Keep a leased job for `lease_ms` from now (protocol 4.12). On `Stale` or `Gone` stop working on it."""
        return self._runner.run(extend(self._keys, JobId.parse(job), token, lease_ms=lease_ms))

    def extend_many(self, jobs: Sequence[tuple[JobId, Token]], *, lease_ms: int) -> NotExtended:
        """Keep many leased jobs for `lease_ms` from now; the answer names those that were not extended."""
        calls = [
            extend_many(self._keys, jobs[at : at + BATCH_MAX], lease_ms=lease_ms)
            for at in range(0, len(jobs), BATCH_MAX)
        ]
        return NotExtended(tuple(job for slice_ in self._all(calls) for job in slice_.jobs))

    def save_checkpoint(self, job: JobId | str, token: Token, checkpoint: bytes) -> Updated | Gone | Stale:
        """Keep up to 64 KiB for a later attempt of a job that the caller holds, in place of what was kept (ours)."""
        return self._runner.run(save_checkpoint(self._keys, JobId.parse(job), token, checkpoint))

    def begin(self, job: JobId | str, token: Token) -> Updated | Gone | Stale:
        """Say that an attempt begins of which `revisit` told `lapsed`, so that it counts if its lease lapses (ours)."""
        return self._runner.run(begin(self._keys, JobId.parse(job), token))

    def revisit(self, jobs: Sequence[JobId | str]) -> list[Revisited | Gone | Broken]:
        """Return what earlier attempts of jobs left: attempts handed back, checkpoints, wishes that they end (ours).

        One answer for each, in order. For a worker, about what it claimed with a token above 1.
        """
        return self._told(jobs, lambda some: revisit(self._keys, some))


def _result_bytes(item: Completion) -> int:
    return len(item.result or b"")
