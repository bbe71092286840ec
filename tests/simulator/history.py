"""What tasks, callers and operators observed in a simulation. Times are virtual seconds since its start."""

from math import inf
from typing import Any, Literal

from msgspec import Struct

from tests.simulator.plan import MAIN, Call, Event, Jump, Options, Plan


class Record(Struct, kw_only=True, eq=False, repr_omit_defaults=True):
    start: float
    end: float = inf


class Enqueue(Record, kw_only=True):
    """A call as its producer saw it, or a rerun's copy of the call with the number `copy_of`.

    `declared` has the task's options in the release of that time.
    """

    call: Call
    route: str
    declared: Options
    outcome: Literal["accepted", "duplicate", "refused", "full", "unsent", "unknown"] = "unknown"
    job_id: str | None = None
    copy_of: int | None = None
    error: str = ""


class Run(Record, kw_only=True):
    """One execution of a task for one job.

    Attributes:
        serial: Identifies the run, and is the task's result.
        outcome: "success", "suspended", "interrupted", "killed", or one of `application.OUTCOMES`.
        batch: The serials of all runs in the same call of a batch task.
        interrupted_at: When the task was cancelled.
        is_undoing: Whether it replays a program only to run its undos.
        task_process: The pid of its task process, or 0 if it ran in the worker process.
        scheduled_at: The tick that its context has named.
    """

    serial: int
    job_id: str
    number: int
    worker: str
    queue: str = MAIN
    lane: str | None = None
    token: int
    attempt: int = 1
    retries: int = 0
    headers: dict[str, str] = {}
    declared: Options
    outcome: str = "killed"
    batch: list[int] = []
    interrupted_at: float = inf
    is_undoing: bool = False
    task_process: int = 0
    scheduled_at: float | None = None


class Stay(Record, kw_only=True):
    """A period that a job has spent in one state on the server. An active one lasts from a claim to its end.

    Attributes:
        stored_id: The id by which the server orders it, which differs from `job_id` after a move.
        state: "scheduled", "pending", "blocked", "active" or "dead".
        token: That of its latest claim.
        due: The time for which it is scheduled.
        wait: Why it is scheduled, such as "follow", or "unblocked" if a limit has let it go.
        gate: Where it is blocked or was unblocked. The name has a colon unless the rule is an operator's.
        has_slot: Whether its limit still listed it as running, from an earlier claim, at the start of this period.
        was_ordered: Whether its enqueue or a worker had put it in the line of an ordered key by then.
        process: Whose call has put it there.
        ended_by: The transition that has taken it out.
        ended_for: Whose call that was.
        cancelled_at: Since when, within this period, the server has had a request to stop it.
        is_expired: Whether it is dead because of its expiry.
        has_work: Whether its journal had a step's result or a workflow at the start of this period.
        steps: The records of its steps at the start of this period, by name.
        last_steps: The same as they were last seen in this period.
        has_undos: Whether any were outstanding at the start of this period.
        is_undoing: Whether it had failed for good or been cancelled with some.
        is_compensated: Whether it was marked as having cleaned up.
        revivals: How often it had been retried by then, since its first step.
        crashes: How many crashes it had been charged with by then.
        uncounted: How many of its claims did not count as attempts by then.
        last_uncounted: The same as it was last seen in this period. A finished step raises it.
        is_provisional: Whether the start of this claim had not been reported when it was last seen.
        tick: The schedule that has created it, and the time that it stands for.
    """

    job_id: str
    stored_id: str = ""
    state: str
    shard: str = MAIN
    lane: str | None = None
    priority: int = 0
    max_attempts: int | None = None
    token: int = 0
    due: float = 0
    wait: str = ""
    gate: str = ""
    has_slot: bool = False
    was_ordered: bool = False
    process: str
    ended_by: str = ""
    ended_for: str = ""
    cancelled_at: float = inf
    is_cancelled: bool = False
    is_expired: bool = False
    has_work: bool = False
    steps: dict[str, str] = {}
    last_steps: dict[str, str] = {}
    has_undos: bool = False
    is_undoing: bool = False
    is_compensated: bool = False
    revivals: int = 0
    crashes: int = 0
    uncounted: int = 0
    last_uncounted: int = 0
    is_provisional: bool = False
    tick: tuple[str, float] | None = None

    @property
    def queue(self) -> str:
        return MAIN if self.shard.startswith(MAIN) else self.shard


class Write(Record, kw_only=True):
    """A transition has changed a job, on a server with a replica. The fields show the job afterwards.

    Attributes:
        sent: The fencing token that the caller has sent for this job, if any.
        state: That of its `Stay`, or "gone".
        claim: The token of its latest claim, as a worker has to send it.
        steps: The kind and the value of each finished step.
        is_stopped: Whether it is cancelled, has been asked to stop, or is gone.
        undone_at: When a failover returned the server to an earlier state.
    """

    job_id: str
    process: str
    transition: str
    sent: str = ""
    state: str
    claim: str = ""
    steps: dict[str, str] = {}
    is_stopped: bool = False
    undone_at: float = inf


class BareToken(Record, kw_only=True):
    """A worker has sent a fencing token without the id of its claim."""

    transition: str


class Deletion(Record, kw_only=True):
    """A transition has deleted the row of a job. If the same call has created it, the job has no `Stay`."""

    job_id: str
    transition: str


class Interrupt(Record, kw_only=True):
    """An exception was raised asynchronously in a thread. `serials` has the runs that were in it."""

    serials: list[int]
    error: str
    is_in_echomq: bool


class ChildEnqueue(Record, kw_only=True):
    """A run has enqueued a job on `plan.UNSERVED`. It has an id if the call has returned."""

    serial: int
    job_id: str | None = None


class ChildListing(Record, kw_only=True):
    """The jobs on `plan.UNSERVED` once all work is done, with the lane of each by its id."""

    lanes: dict[str, str | None]


class ChildRun(Record, kw_only=True):
    """An execution of the job that a `wait_for` has created in the run `parent`. It has an end if it has succeeded."""

    job_id: str = ""
    parent: int = 0
    lane: str | None = None


class Step(Record, kw_only=True):
    """A run has reached a durable step, which returned `value` at `end`, if at all. `key` is its idempotency key.

    Its function is called at `executed_at`, after the attempt has loaded its steps, and returns a result at
    `returned_at`, which only a call without a program records. A step that is nested in it comes first, and sets
    `has_called_inner`. A loop is given `items`, and its `value` lists those that it has yielded.
    """

    serial: int
    name: str
    kind: str
    value: Any = None
    items: list[int] = []
    is_executed: bool = False
    executed_at: float = 0
    returned_at: float = inf
    has_called_inner: bool = False
    key: str = ""
    interrupted_at: float = inf


class Effect(Record, kw_only=True):
    """A program has made a call, which has an end unless it was interrupted.

    Attributes:
        kind: "step" or "undo" for those functions of the step with this name, or "plain" for the call after it.
        interrupted_at: When an exception was raised in it, or its worker killed its task process. A call whose worker
            was killed has neither time.
        backoff: How long its next call has to wait if it fails.
        argument: The result that an undo was given.
        branch: The concurrent branches that it is in, from the outermost.
    """

    serial: int
    kind: str
    name: str
    succeeds: bool
    interrupted_at: float = inf
    backoff: float = 0
    argument: int | None = None
    branch: str = ""


class Emit(Record, kw_only=True):
    """A run has emitted a chunk.

    Attributes:
        owner: The code that runs again as a whole: a step, an item, `plan.TASK` or `plan.CHECKPOINTED`.
        place: Where in the task it was emitted, which is the same in every run.
        branch: The concurrent branches that it is in, from the outermost.
    """

    serial: int
    owner: str
    place: str
    value: str
    branch: str = ""


class Seen(Struct):
    """A chunk as a reader got it."""

    type: str
    value: Any
    part: int | None
    cursor: str


class Read(Record, kw_only=True):
    """A reader of a job's output. `kind` is a `Call.reader`, or "fresh" for one that starts after all work is done."""

    job_id: str
    kind: str
    chunks: list[Seen] = []


class Exposure(Record, kw_only=True):
    """The server has received `plan.MARKER` in this kind of command for the first time."""

    command: str


class Wait(Record, kw_only=True):
    """A caller has waited for the result of a job, or of the workflow whose first call has this number."""

    number: int
    job_id: str | None
    answer: Literal["result", "failed", "cancelled", "gone", "error"] | None = None
    value: Any = None


class Lookup(Record, kw_only=True):
    """What `app.handle` shows once all work is done. `reporter` is the run whose data the progress has."""

    job_id: str
    state: str
    reporter: int | None


class Hook(Record, kw_only=True):
    name: str
    job_id: str
    reason: str = ""


class Listed(Struct):
    """A job in a listing. The children of durable tasks have no number.

    `state` is "delayed" for all of `plan.DELAYED` and "dead" for "cancelled" too, which `listed_as` tells apart.
    """

    number: int | None
    task: str | None
    queue: str
    lane: str | None
    state: str
    priority: int
    due: float | None
    tags: list[str]
    error: str
    listed_as: str = ""


class Entry(Struct):
    """A step or a signal in a journal."""

    number: int
    name: str
    size: int
    saved_at: float


class Details(Struct, kw_only=True):
    """What `get_job` shows. A usage is the number of entries and of bytes that count towards a journal's bounds."""

    state: str
    attempts: int
    claims: int
    max_attempts: int | None
    priority: int
    error: str | None
    wait: str | None
    ready_at: float | None
    died_at: float | None
    is_cancelled: bool
    unique_rule: str | None
    duplicates: int
    key_expires: bool
    steps: list[Entry]
    signals: list[Entry]
    step_usage: list[int]
    signal_usage: list[int]


class Blocker(Struct):
    """The inspector's explanation of why a job is blocked."""

    is_declared: bool
    concurrency: int | None
    opens_at: float | None
    head: str | None
    is_head_dead: bool
    quota: tuple[int, float, bool] | None = None


class Snapshot(Record, kw_only=True):
    """What the inspector showed at one instant.

    Attributes:
        counts: The totals by queue and name.
        tagged: The ids that a search for `plan.TAG` has found.
        details: More about some of the jobs.
        blockers: What holds back some of the blocked jobs.
        task_rules: What operators have set, by queue, task and name. A rate is in jobs per second.
        is_settled: Whether nothing more will happen unless the dead jobs are removed.
    """

    jobs: dict[str, Listed]
    counts: dict[str, dict[str, int]]
    tagged: list[str] | None = None
    details: dict[str, Details] = {}
    blockers: dict[str, Blocker | None] = {}
    task_rules: dict[tuple[str, str | None, str], float] = {}
    is_settled: bool = False


class Usage(Record, kw_only=True):
    """The worker time, completed jobs and failed attempts by queue and lane, once all work is done and reported."""

    lanes: dict[tuple[str, str], tuple[float, int, int]]


class Action(Record, kw_only=True):
    """An operator's action. One that changes jobs has the listings from before and after it."""

    event: Event
    target: str = ""
    verdict: str = "unknown"
    awaited_instead: tuple[str, ...] = ()
    before: dict[str, Listed] = {}
    after: dict[str, Listed] = {}


class Erasure(Record, kw_only=True):
    """All jobs were erased after the work was done. `keys` are those that still have plain or encrypted data."""

    skipped: dict[str, int]
    keys: list[str]


class TaskErasure(Record, kw_only=True):
    """The completed jobs of a task were erased during the work.

    `erased` has their ids. `before` and `after` name the records and the keys with data of all completed jobs.
    """

    erased: list[str]
    before: list[str]
    after: list[str]


class Fault(Record, kw_only=True):
    """A disturbance of a process. A "shutdown" includes the wait for its signal, which comes at `stops_at`."""

    kind: str
    process: str
    stops_at: float = inf


class Deploy(Record, kw_only=True):
    """The workers of a new release have started, whose tasks have these options."""

    tasks: dict[str, Options]


class Problem(Record, kw_only=True):
    """An exception, log record or error reply that shows a defect, whatever the plan."""

    text: str


class Note(Record, kw_only=True):
    """A line of a verbose trace. No check reads it."""

    text: str


class KeptFailures(Record, kw_only=True):
    """The ids of the dead jobs and failed workflows, before and after processes without a policy have cleaned up."""

    before: list[str]
    after: list[str]


class KeptResults(Record, kw_only=True):
    """The keys of the results, before and after a process without a policy has tried to drop them."""

    before: list[str]
    after: list[str]


class Leftovers(Record, kw_only=True):
    """The keys without an expiry once all jobs are gone, before or after every retention period has passed."""

    keys: list[str]
    is_after_retention: bool


class ClockTrial(Record, kw_only=True):
    """The time after the last change of the clock. `times` has every run of each activity, including earlier ones.

    Attributes:
        ticks: The schedule, tick, job id and idempotency key of each run of a schedule's job.
        lost_runs: How often a worker was killed or replaced while it had the job that never ends.
        reaps: For each reap, when its worker had first and last read the server's clock, and when it ran.
    """

    jump: Jump
    ticks: list[tuple[str, float, str, str]] = []
    lost_runs: int = 0
    reaps: list[tuple[float, float, float]] = []
    times: dict[str, list[float]] = {}
    findings: list[str] = []
    has_records: bool = False


class History:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.records: list[Record] = []
        self.originals: dict[str, str] = {}
        self.sources: dict[str, str] = {}  # For each copy from a step, the id of the job whose steps it was given.
        self.has_settled = False  # Whether all work was done in the end.

    def original(self, job_id: str) -> str:
        """Return the id that a job had before it was first moved."""
        return self.originals.get(job_id, job_id)

    def latest(self, job_id: str) -> str:
        """Return the id that a job has after its last move."""
        return {original: copy for copy, original in self.originals.items()}.get(job_id, job_id)

    def add[R: Record](self, record: R) -> R:
        self.records.append(record)
        return record

    def find_runs_in_steps(self) -> set[int]:
        """Return the serials of the runs that are in a step or an undo, which can outlast the task's function."""
        return {each.serial for each in self.all(Effect) if min(each.end, each.interrupted_at) == inf}

    def all[R: Record](self, kind: type[R]) -> list[R]:
        return [record for record in self.records if isinstance(record, kind)]


def describe(record: Record) -> str:
    """Return a line of the trace."""
    fields = {name: getattr(record, name) for name in record.__struct_fields__}
    for name in ("start", "end", "declared", "before", "after", "details", "steps", "last_steps"):
        fields.pop(name, None)
    if isinstance(record, Snapshot):
        fields["jobs"] = " ".join(f"#{job.number}:{job.state}" for job in record.jobs.values())
        fields["counts"] = {name: _present(counts) for name, counts in record.counts.items()}
    elif isinstance(record, Enqueue):
        fields["call"] = f"#{record.call.number}"
    elif isinstance(record, Action):
        fields["event"] = record.event.do
    end = "" if record.end == inf else f"{record.end:.4f}"
    details = " ".join(f"{name}={value}" for name, value in _present(fields).items())
    return f"{record.start:8.4f} {end:>8} {type(record).__name__:8} {details}"


def _present(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value and value != inf}
