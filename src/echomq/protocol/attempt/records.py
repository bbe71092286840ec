"""The decoded replies of the calls that a worker makes during an attempt, such as renewing its lease."""

from msgspec import Struct

from echomq.protocol.ids import JobId


class Extended(Struct, frozen=True):
    """The lease was renewed."""

    job_id: JobId


class NotExtended(Struct, frozen=True):
    """The jobs whose leases `extend_many` could not renew. Empty if all were renewed."""

    job_ids: tuple[JobId, ...]


class AttemptInfo(Struct, frozen=True):
    """The state that earlier attempts of a job left behind. Internal.

    A worker reads this before it runs a job that has been claimed before. A *durable step* is a part of a task whose
    result is stored, and its *undo* reverses the step if the job fails for good.

    Attributes:
        uncounted: Attempts that do not count against the attempt limit.
        checkpoint: The most recently saved checkpoint.
        cancel_reason: The reason of a pending cancellation request, or None if there is none.
        unknown_deferrals: How many directly preceding attempts were deferred because the task was unknown.
        started_token: The token of the last attempt that was reported with `mark_started`, or 0.
        unstarted_claims: Attempts that were released before the handler started.
        failures: The encoded record of failed attempts.
        crashes: Attempts that were running when their lease expired or their process crashed.
        max_attempts: The job's own attempt limit, if it has one.
        is_unbatched: Whether the job must run in a batch of its own.
        has_steps: Whether the job has begun any durable step.
        output_parts: Which sections of the job's streamed output readers must discard if the code that wrote them runs
            again.
        ending: The job's final error, if it has failed for good and only runs again to undo its durable steps.
        known_crashes: How many of the `crashes` a worker has reported because it knew that this job caused them.
        rate_limits: How often the job has raised `RateLimited` since its last durable step or manual retry.
        lost: The numbers of the latest attempts that a crash has cut off, separated by spaces.
        is_ending_cancelled: Whether `ending` is a cancellation.
        last_error: The error of the last failed attempt.
        can_expire: False if the job has finished a step, has undos that have yet to run, or was retried by hand after
            it expired.
        progress: The last progress report.
    """

    job_id: JobId
    uncounted: int
    checkpoint: bytes | None = None
    cancel_reason: str | None = None
    unknown_deferrals: int = 0
    started_token: int = 0
    unstarted_claims: int = 0
    crashes: int = 0
    failures: bytes | None = None
    max_attempts: int | None = None
    is_unbatched: bool = False
    has_steps: bool = False
    output_parts: bytes | None = None
    ending: str | None = None
    known_crashes: int = 0
    rate_limits: int = 0
    lost: bytes | None = None
    is_ending_cancelled: bool = False
    last_error: str | None = None
    can_expire: bool = True
    progress: bytes | None = None


class Logged(Struct, frozen=True):
    """The line was appended. `lines` is the new length of the log."""

    job_id: JobId
    lines: int
