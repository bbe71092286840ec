"""The jobs of one queue: the protocol face for asyncio.

Each method is one transition: it builds the call with the transition's handle and has it run. What a method promises,
which answers it can give and whether it is safe to repeat stand at the handle, in `echomq.protocol.transitions`. The methods lie
in parts, by what a caller asks; one class has them all.

`blocking_jobs/__init__.py` is made from this file by `tools/blocking.py`; change this one.

How attempts at jobs begin, go on and end: the protocol face for asyncio.

`blocking_jobs/attempts.py` is made from this file by `tools/blocking.py`; change this one.

What jobs carry, their payload, progress and log: the protocol face for asyncio.

`blocking_jobs/data.py` is made from this file by `tools/blocking.py`; change this one.

How jobs ended: the protocol face for asyncio.

`blocking_jobs/endings.py` is made from this file by `tools/blocking.py`; change this one.

How jobs that nobody holds move on or go away: the protocol face for asyncio.

`blocking_jobs/moving.py` is made from this file by `tools/blocking.py`; change this one.

Where jobs are, and how many: the protocol face for asyncio.

`blocking_jobs/reading.py` is made from this file by `tools/blocking.py`; change this one.

What holds for a whole queue, its pause and its ceiling, and its emptying: the protocol face for asyncio.

`blocking_jobs/whole.py` is made from this file by `tools/blocking.py`; change this one.
"""

from collections.abc import Sequence

from echomq.client._async.base import Part
from echomq.client._async.enqueue import Admission
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_BATCH_SIZE, check_size, split_batches
from echomq.protocol.records import (
    Absent,
    AlreadyDead,
    AttemptInfo,
    BrowsedJob,
    Cancelled,
    CancelRequested,
    Claimed,
    ClaimedMany,
    Completed,
    Completion,
    ConcurrencyUpdated,
    Corrupt,
    Counts,
    Dead,
    Delayed,
    Drained,
    Empty,
    Extended,
    Failed,
    Finished,
    Gone,
    HasActiveJobs,
    JobSummary,
    Locked,
    Logged,
    Logs,
    Metrics,
    MoreToObliterate,
    NotDead,
    NotExtended,
    NotPaused,
    NotScheduled,
    Obliterated,
    Page,
    Paused,
    Promoted,
    PromotedMany,
    Purged,
    Reaped,
    Released,
    Removed,
    Repaired,
    Reprocessed,
    ReprocessedMany,
    Rescheduled,
    Resumed,
    Scheduled,
    Stale,
    StoredJob,
    Taken,
    Token,
    Updated,
    Waiting,
)
from echomq.protocol.states import COUNT_NAMES, CountName, JobState, SetName
from echomq.protocol.transitions.ack import MAX_ERROR_BYTES, bury, complete, complete_many, delay, release, retry
from echomq.protocol.transitions.attempt import (
    add_log,
    extend,
    extend_many,
    get_attempt_info,
    mark_started,
    save_checkpoint,
    update_progress,
)
from echomq.protocol.transitions.claim import claim, claim_many, take, wake
from echomq.protocol.transitions.jobs import (
    cancel,
    promote_now,
    remove,
    reprocess,
    reprocess_many,
    reschedule,
    update_data,
)
from echomq.protocol.transitions.maintenance import promote, purge, reap, repair
from echomq.protocol.transitions.queries import browse, counts, get_job, get_state, get_summaries, logs, metrics
from echomq.protocol.transitions.queues import drain, is_paused, obliterate, pause, resume, set_concurrency
from echomq.protocol.transitions.results import get_result, watch_job, watch_many

__all__ = ["AsyncJobs", "Attempts", "Data", "Endings", "Moving", "Reading", "Whole"]


class Attempts(Part):
    """What a worker calls about the jobs that it holds."""

    async def claim(self, *, lease_ms: int) -> Claimed | Empty | Paused:
        """Lease the oldest ready job that has no lane, for `lease_ms` (protocol 4.4). Asks for the pause first.

        `Claimed.token` is the attempt's number: every later call about this attempt carries it. Not repeatable: after
        `OutcomeUnknownError`, the job that may have been leased comes back when its lease lapses.
        """
        if await self._executor.run(is_paused(self._keys)):
            return Paused()
        return await self._executor.run(claim(self._keys, lease_ms=lease_ms))

    async def claim_many(self, *, lease_ms: int, size: int) -> ClaimedMany | Paused:
        """Lease up to `size` ready jobs of no lane (1..1000) on one deadline (ours).

        The pause is tested in the same step. `take` serves lanes too.
        """
        return await self._executor.run(claim_many(self._keys, lease_ms=lease_ms, size=size))

    async def take(
        self, *, lease_ms: int, size: int, wakeups: bytes = b"", watcher: str | None = None, park_ms: int = 1000
    ) -> Taken | Paused:
        """Lease up to `size` ready jobs (1..1000), lane by lane and the flat set in turns, on one deadline (ours).

        The worker's claim. Repeat it at once while the answer says `more`; call `promote` and `reap` when it says
        `due`; else wait for a wake-up, `wait_ms` at most. `wakeups` is the text of the wake-up that the caller got, or
        ``b"beat"`` when it waited and none came. A caller that names itself as `watcher` may be told to watch for due
        and lapsed jobs; one that goes away then calls `wake`. Not repeatable, like `claim`.
        """
        return await self._executor.run(
            take(self._keys, lease_ms=lease_ms, size=size, wakeups=wakeups, watcher=watcher, park_ms=park_ms)
        )

    async def wake(self, *, wakeups: int, watcher: str | None = None) -> bool:
        """Pass a wake-up of `wakeups` jobs (1..1000) on, and stop watching, before the caller waits no more (ours).

        Returns whether one was left; none is where nothing waits or where one lies already. Safe to repeat.
        """
        return await self._executor.run(wake(self._keys, wakeups=wakeups, watcher=watcher))

    async def complete(
        self, job_id: JobId | str, token: Token, *, result: bytes | None = None, result_ttl_ms: int | None = None
    ) -> Completed | Gone | Stale:
        """Report a job as done (protocol 4.6). With `result_ttl_ms` the result is kept for that long, for `result`.

        `Stale`: another attempt decides about the job now, and your result was refused. `Gone`: it was completed or
        removed.
        """
        if result is not None:
            check_size("result", result, self._max_payload_bytes)
        return await self._executor.run(
            complete(self._keys, JobId.parse(job_id), token, result=result, result_ttl_ms=result_ttl_ms)
        )

    async def complete_many(self, items: Sequence[Completion]) -> list[Completed | Gone | Stale | Corrupt]:
        """Report many jobs as done, each on its own, in one round trip; one answer for each, in order (ours)."""
        for item in items:
            if item.result is not None:
                check_size("result", item.result, self._max_payload_bytes)
        calls = [complete_many(self._keys, batch) for batch in split_batches(items, _result_bytes)]
        return [answer for slice_ in await self._run_all(calls) for answer in slice_]

    async def retry(
        self, job_id: JobId | str, token: Token, *, delay_ms: int, max_attempts: int, error: str
    ) -> Scheduled | Dead | Stale:
        """Report an attempt as failed (protocol 4.7): again after `delay_ms`, or dead when its attempts are spent.

        The job's own `max_attempts` takes the place of the argument, except that 0 means dead at once.
        """
        return await self._executor.run(
            retry(self._keys, JobId.parse(job_id), token, delay_ms=delay_ms, max_attempts=max_attempts, error=error)
        )

    async def bury(self, job_id: JobId | str, token: Token, *, error: str) -> Dead | Gone | Stale:
        """Report an attempt as failed for good: the job is dead now, whatever attempts it has left (protocol 4.7)."""
        return await self._executor.run(bury(self._keys, JobId.parse(job_id), token, error=error))

    async def release(self, job_id: JobId | str, token: Token, *, not_started: bool = False) -> Released | Stale | Gone:
        """Give a leased job back, ready at once, without spending the attempt (ours).

        `not_started` says that nothing of its work was begun, so that it may still expire.
        """
        return await self._executor.run(release(self._keys, JobId.parse(job_id), token, not_started=not_started))

    async def delay(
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
        return await self._executor.run(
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

    async def extend(self, job_id: JobId | str, token: Token, *, lease_ms: int) -> Extended | Gone | Stale:
        """Keep a leased job for `lease_ms` from now (protocol 4.12). On `Stale` or `Gone` stop working on it."""
        return await self._executor.run(extend(self._keys, JobId.parse(job_id), token, lease_ms=lease_ms))

    async def extend_many(self, jobs: Sequence[tuple[JobId, Token]], *, lease_ms: int) -> NotExtended:
        """Keep many leased jobs for `lease_ms` from now; the answer names those that were not extended."""
        calls = [
            extend_many(self._keys, jobs[at : at + MAX_BATCH_SIZE], lease_ms=lease_ms)
            for at in range(0, len(jobs), MAX_BATCH_SIZE)
        ]
        return NotExtended(tuple(job for slice_ in await self._run_all(calls) for job in slice_.job_ids))

    async def save_checkpoint(self, job_id: JobId | str, token: Token, checkpoint: bytes) -> Updated | Gone | Stale:
        """Keep up to 64 KiB for a later attempt of a job that the caller holds, in place of what was kept (ours)."""
        return await self._executor.run(save_checkpoint(self._keys, JobId.parse(job_id), token, checkpoint))

    async def mark_started(self, job_id: JobId | str, token: Token) -> Updated | Gone | Stale:
        """Say that an attempt begins of which `revisit` told `lapsed`, so that it counts if its lease lapses (ours)."""
        return await self._executor.run(mark_started(self._keys, JobId.parse(job_id), token))

    async def get_attempt_info(self, jobs: Sequence[JobId | str]) -> list[AttemptInfo | Gone | Corrupt]:
        """Return what earlier attempts of jobs left: attempts handed back, checkpoints, wishes that they end (ours).

        One answer for each, in order. For a worker, about what it claimed with a token above 1.
        """
        return await self._told(jobs, lambda some: get_attempt_info(self._keys, some))


def _result_bytes(item: Completion) -> int:
    return len(item.result or b"")


class Data(Part):
    """What changes the data of jobs."""

    async def update_data(
        self, job_id: JobId | str, payload: bytes, *, token: Token | None = None
    ) -> Updated | Gone | Stale:
        """Replace a job's payload (protocol 4.13). With `token`, only while that attempt is the current one."""
        check_size("payload", payload, self._max_payload_bytes)
        return await self._executor.run(update_data(self._keys, JobId.parse(job_id), payload, token=token))

    async def update_progress(
        self, job_id: JobId | str, progress: bytes, *, token: Token | None = None
    ) -> Updated | Gone | Stale:
        """Set a job's progress and publish it on the queue's events channel (protocol 4.13). Fenced by `token`."""
        check_size("progress", progress, self._max_payload_bytes)
        return await self._executor.run(update_progress(self._keys, JobId.parse(job_id), progress, token=token))

    async def add_log(
        self, job_id: JobId | str, line: bytes, *, keep: int | None = 1000, token: Token | None = None
    ) -> Logged | Gone | Stale:
        """Append a line to a job's log and keep the last `keep`; None keeps all (protocol 4.13). Fenced by `token`."""
        check_size("log line", line, self._max_payload_bytes)
        return await self._executor.run(add_log(self._keys, JobId.parse(job_id), line, keep=keep, token=token))

    async def logs(self, job_id: JobId | str, *, start: int = 0, count: int = MAX_BATCH_SIZE) -> Logs | Gone:
        """Return up to `count` lines of a job's log from `start` on, the oldest being 0."""
        return await self._executor.run(logs(self._keys, JobId.parse(job_id), start=start, count=count))


class Endings(Part):
    """What tells the results of jobs."""

    async def get_result(self, job_id: JobId | str) -> Finished | Failed | Waiting | Gone:
        """Return how a job ended, while its result is kept, or that it has not ended yet (ours)."""
        return await self._executor.run(get_result(self._keys, JobId.parse(job_id)))

    async def get_results(self, jobs: Sequence[JobId | str]) -> list[Finished | Failed | Waiting | Gone]:
        """Return how many jobs ended, in one round trip; one answer for each, in order."""
        return await self._run_all([get_result(self._keys, JobId.parse(job)) for job in jobs], at_once=MAX_BATCH_SIZE)

    async def watch_job(self, job_id: JobId | str, *, listener: str) -> Finished | Failed | Waiting | Gone | Corrupt:
        """Return how a job ended, or have `listener` told when it does: `watch_many` for one job (ours)."""
        return await self._executor.run(watch_job(self._keys, listener, JobId.parse(job_id)))

    async def watch_many(
        self, jobs: Sequence[JobId | str], *, listener: str
    ) -> list[Finished | Failed | Waiting | Gone | Corrupt]:
        """Return how jobs ended, and have `listener` told when those do that have not; one answer for each (ours).

        Subscribe to the channel `keys.done(listener)` before, and read its messages with
        `echomq.protocol.transitions.results.ending_told`. A message can be lost: ask again from time to time.
        """
        return await self._told(jobs, lambda some: watch_many(self._keys, listener, some))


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


class Reading(Part):
    """What looks at jobs."""

    async def browse(
        self,
        name: SetName | str,
        *,
        lane: str | None = None,
        limit: int = 100,
        newest_first: bool | None = None,
        after: BrowsedJob | None = None,
    ) -> Page:
        """Return a page of `pending`, `active`, `schedule` or `dead`. Ask for the next with the page's `after` (ours).

        `scheduled`, as the state is called, is `schedule` too.

        By default `pending` and `dead` come newest mint first, `active` and `schedule` soonest first. What waits in a
        lane is not in `pending`: name the `lane`, which goes with `pending` alone.
        """
        return await self._executor.run(
            browse(self._keys, SetName(name), lane=lane, limit=limit, newest_first=newest_first, after=after)
        )

    async def counts(self, names: Sequence[CountName | str] = COUNT_NAMES) -> Counts:
        """Return how many jobs are in each set, and how many completed and failed so far (protocol 4.18.6).

        What waits in lanes is in none of them: `AsyncLanes.list_all` tells how many there are.
        """
        return await self._executor.run(counts(self._keys, names))

    async def metrics(self, name: CountName | str) -> Metrics:
        """Return how often jobs `completed` or `failed` (protocol 4.18.8)."""
        return await self._executor.run(metrics(self._keys, CountName(name)))

    async def get_job(self, job_id: JobId | str) -> StoredJob | Absent:
        """Return a job's row (protocol 4.18.7)."""
        return await self._executor.run(get_job(self._keys, JobId.parse(job_id)))

    async def get_summaries(
        self, jobs: Sequence[JobId | str], *, error_bytes: int = MAX_ERROR_BYTES, payload_bytes: int = 0
    ) -> list[JobSummary | Gone | Corrupt]:
        """Return of each job what a list tells, in the order of the jobs, by one call for many (ours).

        Of a longer error its first `error_bytes`, and payloads of up to `payload_bytes`; none unless that is asked for.
        """
        return await self._told(
            jobs, lambda some: get_summaries(self._keys, some, error_bytes=error_bytes, payload_bytes=payload_bytes)
        )

    async def get_state(self, job_id: JobId | str) -> JobState:
        """Return where a job is (protocol 4.18.7)."""
        return await self._executor.run(get_state(self._keys, JobId.parse(job_id)))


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


class AsyncJobs(Admission, Attempts, Moving, Data, Reading, Endings, Whole):
    """The jobs of one queue.

    Made by `EchoMQ.jobs`.

    Ids may be given as `JobId` or as text; text is checked first. Payloads, results, progress and log lines are bytes
    of at most `max_payload_bytes`. Every method can raise `ConnectionFailedError` (nothing was sent), `OutcomeUnknownError` (sent, but
    the link was lost: the exception says whether repeating is safe) and `ServerError` (the server refused the
    transition as a whole).
    """
