"""How attempts at jobs begin, go on and end: the protocol face for plain blocking code.

Made from `jobs/attempts.py` by `tools/blocking.py`; change that one.
"""

from collections.abc import Sequence

from echomq.batches import MAX_BATCH_SIZE, split_batches
from echomq.blocking_jobs.part import Part
from echomq.codec import check_size
from echomq.ids import JobId
from echomq.records import (
    AttemptInfo,
    Claimed,
    ClaimedMany,
    Completed,
    Completion,
    Corrupt,
    Dead,
    Delayed,
    Empty,
    Extended,
    Gone,
    NotExtended,
    Paused,
    Released,
    Scheduled,
    Stale,
    Taken,
    Token,
    Updated,
)
from echomq.transitions.begin import mark_started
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
from echomq.transitions.revisit import get_attempt_info
from echomq.transitions.save_checkpoint import save_checkpoint
from echomq.transitions.take import take
from echomq.transitions.wake import wake

__all__ = ["Attempts"]


class Attempts(Part):
    """What a worker calls about the jobs that it holds."""

    def claim(self, *, lease_ms: int) -> Claimed | Empty | Paused:
        """Lease the oldest ready job that has no lane, for `lease_ms` (protocol 4.4). Asks for the pause first.

        `Claimed.token` is the attempt's number: every later call about this attempt carries it. Not repeatable: after
        `OutcomeUnknownError`, the job that may have been leased comes back when its lease lapses.
        """
        if self._executor.run(is_paused(self._keys)):
            return Paused()
        return self._executor.run(claim(self._keys, lease_ms=lease_ms))

    def claim_many(self, *, lease_ms: int, size: int) -> ClaimedMany | Paused:
        """Lease up to `size` ready jobs of no lane (1..1000) on one deadline (ours).

        The pause is tested in the same step. `take` serves lanes too.
        """
        return self._executor.run(claim_many(self._keys, lease_ms=lease_ms, size=size))

    def take(
        self, *, lease_ms: int, size: int, wakeups: bytes = b"", watcher: str | None = None, park_ms: int = 1000
    ) -> Taken | Paused:
        """Lease up to `size` ready jobs (1..1000), lane by lane and the flat set in turns, on one deadline (ours).

        The worker's claim. Repeat it at once while the answer says `more`; call `promote` and `reap` when it says
        `due`; else wait for a wake-up, `wait_ms` at most. `wakeups` is the text of the wake-up that the caller got, or
        ``b"beat"`` when it waited and none came. A caller that names itself as `watcher` may be told to watch for due
        and lapsed jobs; one that goes away then calls `wake`. Not repeatable, like `claim`.
        """
        return self._executor.run(
            take(self._keys, lease_ms=lease_ms, size=size, wakeups=wakeups, watcher=watcher, park_ms=park_ms)
        )

    def wake(self, *, wakeups: int, watcher: str | None = None) -> bool:
        """Pass a wake-up of `wakeups` jobs (1..1000) on, and stop watching, before the caller waits no more (ours).

        Returns whether one was left; none is where nothing waits or where one lies already. Safe to repeat.
        """
        return self._executor.run(wake(self._keys, wakeups=wakeups, watcher=watcher))

    def complete(
        self, job_id: JobId | str, token: Token, *, result: bytes | None = None, result_ttl_ms: int | None = None
    ) -> Completed | Gone | Stale:
        """Report a job as done (protocol 4.6). With `result_ttl_ms` the result is kept for that long, for `result`.

        `Stale`: another attempt decides about the job now, and your result was refused. `Gone`: it was completed or
        removed.
        """
        if result is not None:
            check_size("result", result, self._max_payload_bytes)
        return self._executor.run(
            complete(self._keys, JobId.parse(job_id), token, result=result, result_ttl_ms=result_ttl_ms)
        )

    def complete_many(self, items: Sequence[Completion]) -> list[Completed | Gone | Stale | Corrupt]:
        """Report many jobs as done, each on its own, in one round trip; one answer for each, in order (ours)."""
        for item in items:
            if item.result is not None:
                check_size("result", item.result, self._max_payload_bytes)
        calls = [complete_many(self._keys, batch) for batch in split_batches(items, _result_bytes)]
        return [answer for slice_ in self._run_all(calls) for answer in slice_]

    def retry(
        self, job_id: JobId | str, token: Token, *, delay_ms: int, max_attempts: int, error: str
    ) -> Scheduled | Dead | Stale:
        """Report an attempt as failed (protocol 4.7): again after `delay_ms`, or dead when its attempts are spent.

        The job's own `max_attempts` takes the place of the argument, except that 0 means dead at once.
        """
        return self._executor.run(
            retry(self._keys, JobId.parse(job_id), token, delay_ms=delay_ms, max_attempts=max_attempts, error=error)
        )

    def bury(self, job_id: JobId | str, token: Token, *, error: str) -> Dead | Gone | Stale:
        """Report an attempt as failed for good: the job is dead now, whatever attempts it has left (protocol 4.7)."""
        return self._executor.run(bury(self._keys, JobId.parse(job_id), token, error=error))

    def release(self, job_id: JobId | str, token: Token, *, not_started: bool = False) -> Released | Stale | Gone:
        """Give a leased job back, ready at once, without spending the attempt (ours).

        `not_started` says that nothing of its work was begun, so that it may still expire.
        """
        return self._executor.run(release(self._keys, JobId.parse(job_id), token, not_started=not_started))

    def delay(
        self,
        job_id: JobId | str,
        token: Token,
        *,
        delay_ms: int | None = None,
        at_ms: int | None = None,
        uncounted: bool = False,
        unknown_deferrals: int | None = None,
    ) -> Delayed | Gone | Stale:
        """Postpone a leased job (protocol 4.8). With `uncounted` this attempt does not count against the cap.

        `unknown_deferrals`: how often in a row whoever claimed it did not know its task, this time included. `revisit` tells it.
        """
        return self._executor.run(
            delay(
                self._keys,
                JobId.parse(job_id),
                token,
                delay_ms=delay_ms,
                at_ms=at_ms,
                uncounted=uncounted,
                unknown_deferrals=unknown_deferrals,
            )
        )

    def extend(self, job_id: JobId | str, token: Token, *, lease_ms: int) -> Extended | Gone | Stale:
        """Keep a leased job for `lease_ms` from now (protocol 4.12). On `Stale` or `Gone` stop working on it."""
        return self._executor.run(extend(self._keys, JobId.parse(job_id), token, lease_ms=lease_ms))

    def extend_many(self, jobs: Sequence[tuple[JobId, Token]], *, lease_ms: int) -> NotExtended:
        """Keep many leased jobs for `lease_ms` from now; the answer names those that were not extended."""
        calls = [
            extend_many(self._keys, jobs[at : at + MAX_BATCH_SIZE], lease_ms=lease_ms)
            for at in range(0, len(jobs), MAX_BATCH_SIZE)
        ]
        return NotExtended(tuple(job for slice_ in self._run_all(calls) for job in slice_.job_ids))

    def save_checkpoint(self, job_id: JobId | str, token: Token, checkpoint: bytes) -> Updated | Gone | Stale:
        """Keep up to 64 KiB for a later attempt of a job that the caller holds, in place of what was kept (ours)."""
        return self._executor.run(save_checkpoint(self._keys, JobId.parse(job_id), token, checkpoint))

    def mark_started(self, job_id: JobId | str, token: Token) -> Updated | Gone | Stale:
        """Say that an attempt begins of which `revisit` told `lapsed`, so that it counts if its lease lapses (ours)."""
        return self._executor.run(mark_started(self._keys, JobId.parse(job_id), token))

    def get_attempt_info(self, jobs: Sequence[JobId | str]) -> list[AttemptInfo | Gone | Corrupt]:
        """Return what earlier attempts of jobs left: attempts handed back, checkpoints, wishes that they end (ours).

        One answer for each, in order. For a worker, about what it claimed with a token above 1.
        """
        return self._told(jobs, lambda some: get_attempt_info(self._keys, some))


def _result_bytes(item: Completion) -> int:
    return len(item.result or b"")
