"""What follows from how a run ended: pure, so that every case is a row of a table."""

from dataclasses import dataclass, field
from typing import assert_never

from msgspec import Struct

from echomq.clock import RandomSource
from echomq.records import Completion
from echomq.worker.hold import ActiveJob
from echomq.worker.options import WorkerOptions

__all__ = [
    "AckAction",
    "Answered",
    "Buried",
    "BuryAction",
    "Cancelled",
    "DeferAction",
    "DropAction",
    "Failed",
    "Outcome",
    "Postponed",
    "Raised",
    "ReleaseAction",
    "RetryAction",
    "Returned",
    "resolve_action",
]


# --- how a run ended ------------------------------------------------------------------------------------------------


class Returned(Struct, frozen=True, gc=False):  # cheap to make: there is one for each job
    """The handler returned."""

    result: bytes | None


@dataclass(frozen=True, slots=True)
class Raised:
    """The handler raised. `error` is bounded text."""

    error: str


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The handler ended, or never began, because the worker asked it to end."""


@dataclass(frozen=True, slots=True)
class Answered:
    """A task returned. Its result is kept for `result_ttl_ms`; None: not at all."""

    result: bytes | None
    result_ttl_ms: int | None


@dataclass(frozen=True, slots=True)
class Failed:
    """A task failed, and its policy says after how long it runs again; None for what the worker says.

    `is_decided`: it comes of a decision, and of no error that a hook could swallow.
    """

    error: str
    delay_ms: int
    max_attempts: int | None
    is_decided: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Postponed:
    """The job is to run again after `delay_ms`, and this attempt does not count.

    `unknown` is how often in a row its task was not known, this time included; None: it is.
    """

    delay_ms: int
    unknown_task_count: int | None = None


@dataclass(frozen=True, slots=True)
class Buried:
    """The job is to be dead, whatever attempts are left. `error` is bounded text, `is_decided` as in `Failed`."""

    error: str
    is_decided: bool = field(default=False, compare=False)


Outcome = Returned | Raised | Cancelled | Answered | Failed | Postponed | Buried


# --- what is done about it ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RetryAction:
    """Report the attempt as failed: again after `delay_ms`, or dead when no attempt is left."""

    delay_ms: int
    max_attempts: int
    error: str


@dataclass(frozen=True, slots=True)
class ReleaseAction:
    """Hand the job back, without spending the attempt."""


@dataclass(frozen=True, slots=True)
class DropAction:
    """Say nothing to the server: the attempt is not ours any more."""

    reason: str


@dataclass(frozen=True, slots=True)
class DeferAction:
    """Have the job run again after `delay_ms`, without spending the attempt. `unknown` is as in `Postponed`."""

    delay_ms: int
    unknown_task_count: int | None = None


@dataclass(frozen=True, slots=True)
class BuryAction:
    """Report the attempt as failed for good: the job is dead now."""

    error: str


AckAction = Completion | RetryAction | ReleaseAction | DropAction | DeferAction | BuryAction


def resolve_action(
    hold: ActiveJob, outcome: Outcome, options: WorkerOptions, dice: RandomSource, *, now_ms: int
) -> AckAction:
    """Return what to do about an attempt that ended at `now_ms` of the local monotonic clock.

    A lost lease overrules everything: whoever holds the job now decides about it. A handler that was told to end
    because the worker stops, and failed over it, is handed back: the failure is the stop's.
    """
    if hold.lost_reason is not None:
        return DropAction(hold.lost_reason)
    if now_ms >= hold.deadline_ms:
        return DropAction("its lease ran out before it was renewed")
    if hold.cancelled_by_worker and isinstance(outcome, Cancelled | Raised | Failed):
        return ReleaseAction()
    # How most attempts end comes first, and no pattern names fields: that costs more than all the rest.
    if isinstance(outcome, Answered):
        return Completion(hold.job_id, hold.token, outcome.result, outcome.result_ttl_ms)
    match outcome:
        case Returned():
            return Completion(hold.job_id, hold.token, outcome.result, options.result_ttl_ms)
        case Cancelled():
            return ReleaseAction()
        case Raised(error):
            return RetryAction(options.retry.delay_ms(hold.token, dice), options.max_attempts, error)
        case _:
            return _of_task(outcome, options)


def _of_task(outcome: Failed | Postponed | Buried, options: WorkerOptions) -> AckAction:
    match outcome:
        case Failed(error, delay_ms, max_attempts):
            return RetryAction(delay_ms, max_attempts or options.max_attempts, error)
        case Postponed(delay_ms, unknown):
            return DeferAction(delay_ms, unknown)
        case Buried(error):
            return BuryAction(error)
        case _:
            assert_never(outcome)
