"""What a simulation does, as plain data. Every field with a default can be left out, which is how plans shrink."""

from collections.abc import Iterator
from typing import Any, Literal

import msgspec
from msgspec import Struct

Options = dict[str, Any]
"""Keyword arguments of the public API. A `Limit` or a `Unique` is written as a dict of its own arguments."""

MAIN, OTHER = "main", "other"
"""The queues."""
UNSERVED = "unserved"
"""The queue of the jobs that tasks enqueue. It has no worker, so they do not disturb the others."""

# The settings that all plans share, in seconds. They are short so that little virtual time has to pass.
LEASE = 3.0
BACKOFF = 0.5
SHUTDOWN_TIMEOUT = 1.0
CANCEL_TIMEOUT = 2.0
MAX_ATTEMPTS = 4
MAX_CRASHES = 3
MAX_SHUTDOWN_KILLS = 3
RAISED_CONCURRENCY = 8
PAUSE = 1.0
"""The length of a task's snooze, sleep, explicit retry delay or `RateLimited`."""
MAX_PAUSES = 2
SIGNAL_TIMEOUT = 4.0
POLL = 0.04
"""How often a `def` task wakes while it works, unless its call `blocks`."""

KEY_LIMITED = "key_limited"
"""The outcome of a run that raises `RateLimited` with `scope="key"`."""
PAUSE_KEY, RESUME_KEY = "jobs.pause_key", "jobs.resume_key"

FAILOVER = "failover"
"""The fault that undoes writes."""

REFUSAL = "refuse_writes"
"""The fault in which the server answers reads, but rejects every write with the error `code` in the event's options."""
REFUSAL_CODES = ("MISCONF", "NOREPLICAS", "READONLY")

JUMP_PERIOD = 20
"""The period of the activities in `jumps.py`."""

FIRST_MINUTE = 5
"""When the wall clock first shows a full minute."""

SYNC = "def"
"""Among the options of a task, makes it a `def` function."""

SIGNAL = "go"
UNAWAITED_SIGNALS = ("g", "o")
"""Each is part of the awaited name, which must not count as a match."""
TAG = "label"
RERUN, RERUN_TAG, RERUN_HEADER = "bulk.rerun", "rerun", "rerun-of"
"""The action, which is also the route of the copies that it makes, and what marks those."""
RERUN_STEPS_HEADER = "rerun-steps"
"""Describes the original's steps to a copy from a step."""
FIRST_COPY = 1001
"""The number that the first copy gets."""
ITEMS = 3
"""The length of an iteration."""
LOOP_ITEMS = "xy"
GUARDS, FORKS = ("catch", "compensate", "finally"), ("gather", "task_group")
UNRECORDED_STEPS = ("checkpoint", "progress", "log", "emit")
ALWAYS = 99
"""The number of failures of a call that never succeeds."""
TASK, CHECKPOINTED = "the task", "the task before its checkpoint"
"""The owners of the chunks that are emitted outside steps and items."""
MARKER = "731908264557"
"""Is part of all data that encryption has to hide."""
DELAYED = ("delayed", "sleeping", "awaiting_signal", "awaiting_children")
"""The states that plans and listings call "delayed"."""


def is_exclusive(options: Options) -> bool:
    """Return whether a task is a `def` function that names no executor."""
    return SYNC in options and "executor" not in options


class Statement(Struct, omit_defaults=True, repr_omit_defaults=True):
    """A part of a durable program.

    Attributes:
        do: A method of `Context`, "fail", which raises `Fail`, or "call", a step that is followed by a plain call.
            The others are blocks. "if" and each item of a "loop" begin with a step. "gather" and "task_group" have
            two branches, which are threads in a `def` task. "catch", "compensate" and "finally" have a handler.
        body: The statements of the block.
        other: Its second branch or its handler.
        failures: How often the function of a step raises before it succeeds. Whatever has failed is repaired
            once its job is dead.
        undo_failures: The same for its undo.
        plain_failures: The same for the plain call.
        options: The names of the step's options. At most one of them limits its attempts.
        is_slow: Whether a step takes longer than the worker's `cancel_timeout`.
        is_outer: Whether its function gets its result from another step, which is not observed.
    """

    do: str
    name: str
    body: list["Statement"] = []
    other: list["Statement"] = []
    failures: int = 0
    undo_failures: int = 0
    plain_failures: int = 0
    options: list[str] = []
    is_slow: bool = False
    is_outer: bool = False


class Call(Struct, omit_defaults=True, repr_omit_defaults=True):
    """One call of a task, and how the task behaves for it.

    Attributes:
        number: Identifies the call. It is passed as an argument.
        key: The argument that limits, tags and uniqueness use.
        options: Passed to `Task.options`. `at` is relative to the call, and a `job_id` is minted.
        steps: The durable steps that the task starts with, from `application.STEPS`.
        later_items: With these, its loops are over a generator, and raise an error at their second item on the first
            visit. The generator yields `range(ITEMS)` on that visit, and these items on later ones.
        program: A durable program that it runs instead.
        work: How long the task then runs.
        outcomes: How its first runs end, from `application.OUTCOMES`. Later ones succeed.
        cleanup: How long it takes to stop when it is interrupted.
        blocks: Whether a `def` task does that work in one blocking call, instead of waking every `POLL` seconds.
        ignores_timeout: Whether it catches the error of a timeout during that work, and returns a result.
        enqueues: Whether it enqueues a job before that work.
        padding: The size of an additional argument.
        cost: The argument that a `cost_quota` adds up.
        waits: Whether the caller waits for the result.
        by_id: Whether the caller opens the job with `app.handle` for that wait.
        emits: Whether the task has output, in and around each of its steps. It may then have only one checkpoint.
        reader: How the caller follows that output: "live", or "resuming" from cursors.
    """

    number: int
    task: str
    key: int = 0
    options: Options = {}
    steps: list[str] = []
    later_items: list[int] | None = None
    program: list[Statement] = []
    work: float = 0
    outcomes: list[str] = []
    cleanup: float = 0
    blocks: bool = False
    ignores_timeout: bool = False
    enqueues: bool = False
    padding: int = 0
    cost: int = 1
    waits: bool = False
    by_id: bool = False
    emits: bool = False
    reader: str | None = None


class Event(Struct, omit_defaults=True, repr_omit_defaults=True):
    """An enqueue, an operator's action or a fault.

    Attributes:
        at: When it starts. It does not wait for earlier events.
        do: A name from `producer.ROUTES`, `actions.ACTIONS` or `runner.FAULTS`, or "inspect", "consume",
            "erase_completed", `FAILOVER`, `REFUSAL` or "missing_key", which adds a worker that only has the key "old".
        job: Selects the job, workflow or schedule of the call with this number.
        state: Selects the newest job in this state, or all of them for a bulk action.
        worker: Selects a worker. A fault without one affects the producer.
        options: The remaining arguments. Those of a deploy are the options of `task`, or else the limits of the queue.
            A schedule that is `declared` is deployed as a decorator. A freeze with `reap` ends just after the
            expired leases were reaped. A signal or a cancellation may be in a `transaction`, "commit" or "rollback".
            A rerun may have a `from_step`, and one `by_name` comes from an application that has no tasks. Before a
            failover, the replica lags for `seconds`, in which it gets only what a `WAIT` asks for, or nothing if it
            is `detached`. It then takes over after the `downtime`.
        races: Whether it waits up to a second for a run to end, and then comes before the acknowledgement. That
            postpones the later events too.
        remote: Whether an action is subject to latency and faults. Otherwise it takes no time.
    """

    at: float
    do: str
    calls: list[Call] = []
    job: int | None = None
    state: str | None = None
    queue: str = MAIN
    task: str | None = None
    lane: str | None = None
    worker: int | None = None
    seconds: float = 0
    options: Options = {}
    races: bool = False
    remote: bool = False


class Jump(Struct, omit_defaults=True):
    """A jump of the server's clock.

    Attributes:
        at: When it happens.
        seconds: How far the clock jumps ahead, or back if negative.
        lasts: How long it takes until the clock is corrected, or 0 if it never is.
        kills: Whether the leading worker is killed at the last change of the clock.
        faults: Other faults. Their times count from the jump, and can be negative.
    """

    at: float
    seconds: int
    lasts: float = 0
    kills: bool = False
    faults: list[Event] = []


class Plan(Struct, omit_defaults=True):
    """A deployment and what happens to it.

    Attributes:
        seed: Determines latencies, jitter and ids.
        tasks: The options of each task. One with `max_size` is a batch task, and one with `SYNC` is not async.
        task_processes: Whether the workers have them, as under `echomq worker`. Otherwise, the jobs of `def` tasks that
            name no executor run in the worker process.
        caps: The workers' `queue_concurrency`.
        model_queues: The `queues` of a lifespan, if the application has one.
        model_concurrency: Its `concurrency`, which those queues share.
        limits: The declared limits of the main queue.
        shards: The shard count of the main queue.
        hooks: Whether the application has middleware, which makes the server keep notices.
        history: Whether the application keeps a history of completed jobs.
        max_history: How many jobs that history keeps, or 0 for the default.
        failover_grace: The worker option. With it, a worker that has lost a job goes on to acknowledge it.
        stale_writes: Whether the writes of a job's earlier attempts arrive again at the start of each later one.
        obliterates: Whether the queues are obliterated in the end, instead of outlasting their retention periods.
        erases: Whether all jobs are erased once the work is done.
        jump: What happens to the additional deployment of `jumps.py`.
        siblings: Whether the additional deployment of `siblings.py` runs too.
        keeps_failures: Whether the worker in the first slot, and no other, declares that failures are kept forever.
        keeps_results: Whether every worker that declares a policy, which includes the first, has `keep_results`.
        policies_conflict: With `keeps_failures`, whether the other workers declare a shorter period.
        latency: The longest time that data takes to or from the server.
        durability: The level of the producer and the workers.
        keys: Up to three consecutive settings of the encryption keys, such as "new,old". Processes start with the
            first two, and a deploy moves on once all of them have the same.
    """

    seed: int
    tasks: dict[str, Options]
    events: list[Event]
    workers: int = 1
    concurrency: int = 4
    task_processes: bool = False
    caps: dict[str, int] = {}
    model_queues: list[str] = []
    model_concurrency: int = 0
    limits: Options = {}
    shards: int = 1
    hooks: bool = False
    history: bool = True
    max_history: int = 0
    failover_grace: float = 0
    stale_writes: bool = False
    obliterates: bool = False
    erases: bool = False
    keeps_failures: bool = False
    keeps_results: bool = False
    policies_conflict: bool = False
    latency: float = 0.001
    durability: Literal["memory", "default", "replicated"] = "memory"
    keys: list[str] = []
    jump: Jump | None = None
    siblings: bool = False

    @property
    def calls(self) -> dict[int, Call]:
        return {call.number: call for event in self.events for call in event.calls}

    @property
    def queues(self) -> list[str]:
        text = msgspec.json.encode(self).decode()
        return [MAIN, OTHER] if OTHER in text or "bulk.move" in text else [MAIN]

    def caps_of(self, queue: str) -> list[tuple[list[str], int]]:
        """Return each cap that applies to a queue, with the queues whose jobs count toward that cap."""
        caps = [([queue], self.caps[queue])] if queue in self.caps else []
        return [*caps, (self.model_queues, self.model_concurrency)] if queue in self.model_queues else caps

    def __str__(self) -> str:
        """Return JSON with one line for each task, event and call, which `--plan` reads."""
        fields = msgspec.to_builtins(self)
        tasks = ",\n".join(f'  "{name}": {_line(options)}' for name, options in fields.pop("tasks").items())
        events = ",\n".join(f"  {_line(event)}" for event in fields.pop("events"))
        events = events.replace(', {"number"', ',\n      {"number"')
        return f'{_line(fields)[:-1]},\n "tasks": {{\n{tasks}}},\n "events": [\n{events}]}}'

    @property
    def has_failover(self) -> bool:
        return any(event.do == FAILOVER for event in self.events)

    @property
    def has_outbox(self) -> bool:
        return any(event.do == "outbox" or "transaction" in event.options for event in self.events)


def name_steps(call: Call) -> dict[str, str]:
    """Map the name of each statement or step of a call to that of the outermost loop around it, or else to itself."""

    def walk(block: list[Statement], loop: str | None) -> Iterator[tuple[str, str]]:
        for each in block:
            if each.do not in ("fail", *FORKS, *GUARDS):
                yield each.name, loop or each.name
            yield from walk(each.body + each.other, loop or (each.name if each.do == "loop" else None))

    names = [f"{kind}{index}" for index, kind in enumerate(call.steps) if kind not in UNRECORDED_STEPS]
    return dict(walk(call.program, None)) | {name: name for name in names}


def mark(number: int) -> int:
    """Return a number that begins with `MARKER`, for use as a result or a signal."""
    return int(f"{MARKER}{number:04}")


def unmark(value: Any) -> Any:
    """Reverse `mark`, also in the results of a workflow."""
    if isinstance(value, list | tuple):
        return type(value)(map(unmark, value))
    return int(str(value).removeprefix(MARKER)) if isinstance(value, int) else value


def _line(value: object) -> str:
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()
