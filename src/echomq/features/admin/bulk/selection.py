"""The request of a bulk action, the rules for which jobs it may change, and its progress. No I/O.

A *bulk action* retries, cancels, moves or otherwise changes all jobs that match a filter or a list of ids. `Bulk` and
the dashboard turn their input into a `BulkRequest`, and report a `BulkProgress`. A matching job that cannot be changed
is counted under a short *reason*, which `_SKIP_REASONS` explains to the operator.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, NamedTuple, Self, TypedDict

from echomq._redaction import Redactor
from echomq._utils.text import pluralize
from echomq._utils.validation import check_number, check_type
from echomq.engine.tasks.states import LISTED_STATES, SCHEDULED_STATES, JobState
from echomq.errors import CANCELLED, COMPENSATED, EXPIRED, UNDO_INCOMPLETE, InvalidOptionError, is_expiry
from echomq.features.admin.bulk.preview import PreviewedJobs
from echomq.features.admin.search.filters import JobFilter, mask_filter
from echomq.features.admin.search.results import JobScan, ListedJob
from echomq.features.history.record import JobRecord, copy_of, has_cancel_request, has_due_time, is_tombstone
from echomq.features.limits.options import BY_NAME_ERROR
from echomq.protocol.ids import JobId
from echomq.protocol.keys import check_queue
from echomq.protocol.states import StoredState
from echomq.protocol.validation import check_step_name
from echomq.serialization.envelope import find_undecrypted

JobSelection = JobFilter | str | Iterable[JobId | str]
"""A filter, the text of one, or a list of job ids."""

LEFT_STATE: Final = "left_state"
"""Why a job is skipped if its state has changed since it was selected."""

HAS_UNDOS: Final = "has_undos"
"""Why a job is not removed if it has outstanding undos."""

STOP_REQUESTED: Final = "stop_requested"
"""Given to `after_changes` in place of a reason, for a cancelled job that a worker has yet to stop."""


class StopRequestedError(Exception):
    """Raised from `on_progress` when an operator stops an action. The audit log does not count it as a failure."""


class BulkAction(StrEnum):
    """What happens to the selected jobs."""

    RUN = "run"
    RETRY = "retry"
    CANCEL = "cancel"
    REMOVE = "remove"
    MOVE = "move"
    RERUN = "rerun"
    ERASE = "erase"

    @property
    def states(self) -> tuple[JobState, ...]:
        """The states in which a job can be changed."""
        return _STATES[self]


_MAX_SAMPLES: Final = 5
_UNFINISHED: Final = (*SCHEDULED_STATES, JobState.BLOCKED, JobState.PENDING, JobState.ACTIVE)
_STATES: Final = {
    BulkAction.RUN: (JobState.PENDING, *SCHEDULED_STATES),
    BulkAction.RETRY: (JobState.RETRYING, JobState.DEAD, JobState.CANCELLED),
    BulkAction.RERUN: (JobState.COMPLETED,),
    BulkAction.ERASE: LISTED_STATES,
    BulkAction.CANCEL: _UNFINISHED,
    BulkAction.REMOVE: (*_UNFINISHED, JobState.DEAD, JobState.CANCELLED),
    BulkAction.MOVE: (*SCHEDULED_STATES, JobState.BLOCKED, JobState.PENDING, JobState.DEAD, JobState.CANCELLED),
}
# The states that a filter selects if it names none. To reorder pending jobs, retry cancelled jobs or delete unfinished
# jobs, the filter has to name that state. A move also reads active jobs, so that it can report them as skipped.
_DEFAULT_STATES: Final = {
    **_STATES,
    BulkAction.RUN: SCHEDULED_STATES,
    BulkAction.RETRY: (JobState.RETRYING, JobState.DEAD),
    BulkAction.REMOVE: (JobState.DEAD,),
    BulkAction.MOVE: _STATES[BulkAction.REMOVE],
}
# The states that a rerun from a step accepts. An ordinary rerun does not accept dead jobs, because it would repeat all
# of their finished steps.
_ENDED: Final = (JobState.DEAD, JobState.CANCELLED, JobState.COMPLETED)
_PAST_TENSE: Final = dict(
    zip(BulkAction, ("Brought forward", "Retried", "Cancelled", "Deleted", "Moved", "Reran", "Erased"), strict=True)
)
_SKIP_REASONS: Final = {
    LEFT_STATE: "no longer in the state that matched",
    "changed": "changed since being selected",
    "gone": "no longer in the queue",
    "locked": "locked, being moved, needed by the copy from a rerun, or running and must be cancelled first",
    "deleted": "cancelled while waiting, which deletes the arguments",
    CANCELLED: "failed after a request to cancel; add the state cancelled to retry regardless",
    "replaced": "replaced by a rerun, or by another job with the same unique key",
    COMPENSATED: "cleaned up, which a retry would not reverse; force it to continue regardless",
    "no_argument": "enqueued without an argument of the filter, whose default may match; select with without:NAME",
    "by_name": "enqueued by name without its task's limit or uniqueness; add error:refused to run regardless",
    "behind_ordered": "behind an earlier job with the same ordered key, which has to finish or be cancelled first",
    "behind_blocked": "behind jobs that already wait for a limit or pause of the task; raise the limit, or resume it",
    "blocked": "blocked by a limit, a pause or an ordered key, which `echomq job why` names",
    "workflow": "part of a workflow",
    "unique": "bound to the queue by a unique key",
    "limited": "bound to the queue by the limit of its task",
    "schedule": "bound to the queue by a schedule",
    "steps": "with durable steps, which cannot change their id; let a worker on the old queue finish them",
    "logs": "with a low-level log list, which a copy would lose; let a worker on the old queue finish them",
    "no_payload": "recorded without arguments, because of their size or the task's `history`",
    "secret": "recorded without their secret arguments; enqueue a new job with the secret",
    "encrypted": "unreadable here, so a copy cannot be encrypted for its new id; set ECHOMQ_ENCRYPTION_KEYS",
    "foreign": "enqueued by Celery or as a raw payload",
    "copied": "with a copy that is waiting, running or dead",
    "rerun": "already rerun, or created by a rerun; force it to run those once more",
    "no_worker": "of a task that no running worker has; start one first",
    "needs_task": "unique or limited in a way that needs the task's own `enqueue`",
    "step_not_found": "without a step of that name",
    "steps_not_kept": "with steps or results that the history has not kept",
    "undone": "whose steps have been undone or cleaned up; enqueue a new job to start over",
    "undo_incomplete": "with undos that have yet to succeed; retry to run those",
    HAS_UNDOS: "with undos to run; cancel (or if dead, retry) to run those, or force the deletion",
    "inner_step": "in which that step is inside another step or a loop; choose the outer one",
    "unfinished_step": "with an earlier step that did not finish; choose that one",
    "bound_step": "with an earlier step that awaits a workflow or is named after the job's id; choose that one",
    "concurrent_step": "with a concurrent step that would be repeated too; allow ambiguous jobs to accept that",
    "interrupted": "cut off in a step that may have taken effect; allow ambiguous jobs to repeat it with a new key",
    "checkpoint": "with a checkpoint, which may belong to an earlier step; allow ambiguous jobs to start without one",
    "running": "running; wait or cancel, and erase again",
    "undo": "with undos to run; cancel (or if dead, retry), and erase again",
    "moved": "moved meanwhile; erase again",
    "recent": "not in the preview; erase again",
    "undelivered": "on the way to or from a workflow; erase again",
    "template": "stored in a schedule, which you have to remove",
    "same_queue": "already in the target queue",
}


class BulkPhase(StrEnum):
    """How far an action has got. It finds all of its jobs before it changes any.

    Attributes:
        FINDING: Reading jobs.
        FOUND: The selection is complete. A dry run ends here.
        CHANGING: Changing the selected jobs.
        DONE: Every selected job was changed or skipped.
    """

    FINDING = "finding"
    FOUND = "found"
    CHANGING = "changing"
    DONE = "done"


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkProgress:
    """The progress of a bulk action, or its result.

    Attributes:
        action: The action.
        phase: How far it has got.
        scanned: The number of jobs read.
        total: The number of jobs to read.
        selected: The number of jobs that match and can be changed.
        processed: How many of those have been changed or skipped.
        changed: How many of those have been changed.
        stop_requested: For a cancellation, how many of the changed jobs were only asked to stop, because they are
            running or have durable steps. A worker ends those jobs later.
        samples: The first five selected jobs.
        skipped: The number of matching jobs that were left alone, by reason, such as `{"active": 2}`.
        notes: For a rerun, how far back the history goes, which arguments it lacks and which steps run again. For an
            erasure, what it cannot reach.
        copies: In the result of a rerun, the id of each new job by the id of its original.
        window: In the result of a dry run whose filter has ages, the period that was counted, as the conditions `since`
            and `until`. Use them instead of the ages to act on the same period later. None if the period is empty.
    """

    action: BulkAction
    phase: BulkPhase = BulkPhase.FINDING
    scanned: int = 0
    total: int = 0
    selected: int = 0
    processed: int = 0
    changed: int = 0
    stop_requested: int = 0
    samples: tuple[ListedJob, ...] = field(default=(), repr=False)
    skipped: Mapping[str, int] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    copies: Mapping[JobId, JobId] = field(default_factory=dict, repr=False)
    window: str | None = None

    @property
    def summary(self) -> str:
        """What has been changed, such as `Retried 5,000 jobs`."""
        ended, stopping = self.changed - self.stop_requested, pluralize(self.stop_requested, "job")
        done = f"{_PAST_TENSE[self.action]} {pluralize(ended, 'job')}"
        if not self.stop_requested:
            return done
        return f"{done} and requested a stop of {stopping}" if ended else f"Requested a stop of {stopping}"

    def describe_skipped(self) -> list[str]:
        """Return a phrase for each reason in `skipped`, such as `2 active`."""
        reasons = sorted(self.skipped.items())
        return [f"{count:,} {_SKIP_REASONS.get(name, name.replace('_', ' '))}" for name, count in reasons]


def after_scan(
    progress: BulkProgress, scan: JobScan, selected: Sequence[ListedJob], reasons: Iterable[str]
) -> BulkProgress:
    """Add a batch of jobs that were read."""
    return replace(
        progress,
        scanned=scan.scanned,
        total=scan.total,
        selected=progress.selected + len(selected),
        samples=(*progress.samples, *selected)[:_MAX_SAMPLES],
        skipped=dict(Counter(progress.skipped) + Counter(reasons)),
    )


def after_changes(progress: BulkProgress, reasons: Sequence[str | None]) -> BulkProgress:
    """Add a batch of jobs that were changed, or else skipped for these reasons."""
    requested = reasons.count(STOP_REQUESTED)
    skipped = Counter(reason for reason in reasons if reason and reason != STOP_REQUESTED)
    return replace(
        progress,
        phase=BulkPhase.CHANGING,
        processed=progress.processed + len(reasons),
        changed=progress.changed + reasons.count(None) + requested,
        stop_requested=progress.stop_requested + requested,
        skipped=dict(Counter(progress.skipped) + skipped),
    )


def after_recheck(progress: BulkProgress, previewed: PreviewedJobs) -> BulkProgress:
    """Count all previewed jobs as selected, and the ones that a search has not selected again as processed."""
    return replace(
        progress,
        selected=len(previewed),
        processed=len(previewed) - progress.selected,
        skipped=dict(Counter(progress.skipped) + Counter({LEFT_STATE: previewed.missing})),
    )


def describe_result(progress: BulkProgress) -> str:
    """Return what an action has changed and skipped, for the audit log."""
    if not progress.skipped:
        return f"{progress.summary}."
    count = pluralize(sum(progress.skipped.values()), "job")
    return f"{progress.summary}. Skipped {count}: {'; '.join(progress.describe_skipped())}."


class BulkOptions(TypedDict, total=False):
    """The options of every bulk action.

    Attributes:
        limit: Select at most this many jobs. Within a state and a queue, the oldest jobs are selected first. Of
            completed jobs, the newest are selected first.
        dry_run: Only count the jobs.
        confirm: Called once before the first change, unless nothing is selected. Return False to change nothing.
            Only the jobs that were counted are changed.
        on_progress: Called after each batch. Raise an exception from it, or cancel the call, to stop.
    """

    limit: int | None
    dry_run: bool
    confirm: Callable[[BulkProgress], bool] | None
    on_progress: Callable[[BulkProgress], None] | None


class SeenJob(NamedTuple):
    """What a list showed of a job when an operator selected it. Internal.

    Attributes:
        queue: The job's queue.
        state: The job's state.
        finished_at_ms: When the job ended, or 0. It differs if a dead job was retried and has died again.
    """

    queue: str
    state: JobState
    finished_at_ms: int

    @classmethod
    def from_record(cls, job: JobRecord) -> Self:
        """Describe a job as it is now."""
        return cls(job.queue, job.state, round(job.finished_at.timestamp() * 1000) if job.finished_at else 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkRequest:
    """A validated action with its arguments, which the methods of `Bulk` describe. Internal.

    Attributes:
        previewed: The jobs that the operator has confirmed. Other matching jobs are left alone.
        seen: For jobs that are given by id, what the operator saw. A job that has changed since then is skipped.
        redactor: Decides which values of a job are secret. The filter cannot match those values.
    """

    action: BulkAction
    jobs: JobFilter | tuple[JobId, ...]
    limit: int | None = None
    previewed: PreviewedJobs | None = None
    seen: Mapping[JobId, SeenJob] = field(default_factory=dict)
    to: str | None = None
    reason: str = ""
    reset_attempts: bool = False
    force: bool = False
    from_step: str | None = None
    allow_ambiguous: bool = False
    redactor: Redactor | None = None

    def __post_init__(self) -> None:
        if self.limit is not None:
            object.__setattr__(self, "limit", check_number("limit", self.limit, minimum=1))
        if self.to is not None:
            check_queue(self.to)
        if self.from_step is not None:
            check_step_name(self.from_step)
        check_type("reason", self.reason, str, "a string")

    @property
    def filter(self) -> JobFilter | None:
        """The filter, unless the jobs are given by id."""
        return self.jobs if isinstance(self.jobs, JobFilter) else None

    @property
    def text(self) -> str:
        """The filter, or the first of the ids."""
        return str(self.jobs) if isinstance(self.jobs, JobFilter) else " ".join(map(str, self.jobs[:20]))

    @property
    def stored_text(self) -> str:
        """`text` as it may be stored. For an erasure, the values are masked, because they are the data to be erased."""
        return mask_filter(self.text) if self.action is BulkAction.ERASE else self.text

    @property
    def audit_target(self) -> dict[str, object]:
        """The arguments that were given, for the audit log."""
        names = ("limit", "to", "reason", "reset_attempts", "force", "from_step", "allow_ambiguous")
        return {"jobs": self.stored_text} | {name: getattr(self, name) or None for name in names}

    def skip_reason(self, job: ListedJob) -> str | None:
        """Return why a matching job cannot be changed, as far as the client can tell."""
        if self.seen and self.seen[job.record.job_id] != SeenJob.from_record(job.record):
            return "changed"
        if job.record.state not in (self.action.states if self.from_step is None else _ENDED):
            return str(job.record.state)
        if self.action not in (BulkAction.REMOVE, BulkAction.ERASE) and is_tombstone(job.record):
            return "deleted"
        if self.action is BulkAction.REMOVE and (job.record.error or "").startswith(f"{UNDO_INCOMPLETE}:"):
            return None if self.force else HAS_UNDOS
        if job.record.queue == self.to:
            return "same_queue"
        if self.action in (BulkAction.MOVE, BulkAction.RERUN) and find_undecrypted(job.record.payload):
            return "encrypted"
        if self.action is BulkAction.RETRY and job.record.state is JobState.DEAD and isinstance(self.jobs, JobFilter):
            return self._retry_skip_reason(job, self.jobs)
        return None

    def _retry_skip_reason(self, job: ListedJob, wanted: JobFilter) -> str | None:
        """Return why a filter does not retry a dead job. Jobs that are given by id are not checked here."""
        error = job.record.error or ""
        if copy_of(job.record):
            return "replaced"
        if is_expiry(error) and not (self.force and wanted.error):
            return EXPIRED
        if has_cancel_request(job.record) and JobState.CANCELLED not in wanted.states:
            return CANCELLED
        if error.startswith(BY_NAME_ERROR) and not wanted.error:
            return "by_name"
        return COMPENSATED if error.startswith(f"{COMPENSATED}:") and not self.force else None


def row_state(job: JobRecord) -> StoredState:
    """Return the state that the job's row must still have when the job is changed.

    The server stores fewer states than users see. For example, a cancelled job is stored as dead.
    """
    if has_due_time(job) or job.state is JobState.BLOCKED:
        return StoredState.SCHEDULED
    if job.state is JobState.CANCELLED:
        return StoredState.DEAD
    return StoredState.ABSENT if job.state is JobState.COMPLETED else StoredState(job.state)


def suitable_actions(job_filter: JobFilter) -> list[BulkAction]:
    """Return the actions that the dashboard offers for a filter.

    Retrying and deleting are only offered if the filter can select dead or cancelled jobs. For other jobs, they would
    be the same as running and cancelling.
    """
    states = {*(job_filter.states or LISTED_STATES)}
    redundant = [] if states & {JobState.DEAD, JobState.CANCELLED} else [BulkAction.RETRY, BulkAction.REMOVE]
    # A rerun is only offered if the filter asks for completed jobs alone.
    redundant += [] if states == {JobState.COMPLETED} else [BulkAction.RERUN]
    # If the filter selects all pending jobs of a queue or lane, moving them to the front overtakes nothing.
    if states.isdisjoint(SCHEDULED_STATES) and replace(job_filter, queues=(), states=(), lane=None) == JobFilter():
        redundant.append(BulkAction.RUN)
    return [action for action in BulkAction if action not in redundant and not states.isdisjoint(action.states)]


def parse_selection(
    action: BulkAction, jobs: JobSelection, from_step: str | None = None
) -> JobFilter | tuple[JobId, ...]:
    """Return the job ids, or the filter with the states to read. Raises a `ValidationError`."""
    if isinstance(jobs, JobId) or (isinstance(jobs, str) and jobs.startswith("JOB") and jobs.isalnum()):
        return (JobId.parse(jobs),)
    if not isinstance(jobs, JobFilter | str):
        return tuple(dict.fromkeys(map(JobId.parse, jobs)))
    allowed, default = (action.states, _DEFAULT_STATES[action]) if from_step is None else (_ENDED, (JobState.DEAD,))
    typical = JobState.DEAD if JobState.DEAD in allowed else allowed[-1]
    found, example = JobFilter.parse(jobs), f"'queue:mail state:{typical}'"
    if found == JobFilter():
        raise InvalidOptionError("filter", str(found), f"a filter with at least one term, such as {example}")
    if action is BulkAction.ERASE:
        return found
    if action is BulkAction.RERUN:
        states = tuple(state for state in found.states or default if state in allowed)
    else:  # Jobs in the other states are read too, so that they are reported as skipped.
        states = tuple(state for state in found.states or default if state is not JobState.COMPLETED)
    if set(states).isdisjoint(allowed):
        expected = f"a filter for jobs in one of the states {', '.join(allowed)}, such as {example}"
        raise InvalidOptionError("filter", str(found), expected)
    return replace(found, states=states)
