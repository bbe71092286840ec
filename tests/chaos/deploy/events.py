"""What the tasks and the driver of a deploy run record, and the settings that they share.

All processes append to one file, so the position of an event is its order. Times, in Unix seconds, are only used for
rates and ticks.
"""

import time
from pathlib import Path
from typing import Literal

import msgspec

from tests.chaos.history import EventFile

MAX_CRASHES = 2
TICK_MS = 500
LIMITED_QUEUE = "limited"
QUEUES = ("main", "other", LIMITED_QUEUE, "processes")
RATES = {1: 4, 2: 10}
"""The jobs per second that each version of the application allows on the limited queue."""
SCHEDULES = {
    1: {"steady": "main", "moved": "main", "deleted": "other"},
    2: {"steady": "main", "moved": "other"},
}
"""The schedules that each version declares, with their queues. `steady` makes up for missed ticks."""
RUNTIME_SCHEDULE = "runtime"

Kind = Literal["default", "thread", "timed", "coroutine", "process", "batch", "unique", "parent"]
Behavior = Literal["succeed", "flaky", "raise", "fail", "crash", "hang", "hold", "ignore-cancel", "program", "allocate"]
Outcome = Literal["returned", "raised", "failed", "interrupted", "suspended"]
Fault = Literal["stop", "kill", "crash", "restart"]


class Job(msgspec.Struct, frozen=True, omit_defaults=True):
    """A job, which is also the argument of its task.

    Attributes:
        number: Identifies it in the history.
        kind: The name of its task. `timed` is like `thread`, but has a timeout.
        behavior: `flaky` raises an error once, `raise` always does, and `fail` raises `Fail`. `crash` segfaults and
            `hang` outlasts its timeout, in a blocking call if the task is `thread`. The others, from `hold` on, run
            until the driver lets them finish: `program` waits for an external program, and `allocate` exceeds the
            memory limit.
        after: The workflow nodes that must have returned before it starts.
        key: What a unique job is compared by.
    """

    number: int
    kind: Kind = "thread"
    behavior: Behavior = "succeed"
    queue: str = "main"
    max_attempts: int = 20
    after: tuple[int, ...] = ()
    key: int | None = None


class _Event(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    at: float = msgspec.field(default_factory=time.time)


class Started(_Event, frozen=True):
    """An attempt began. `attempt` is unique within the run, and `retries` is the number of attempts used before."""

    job: int
    attempt: str
    worker: str
    retries: int = 0


class Running(_Event, frozen=True):
    """A long attempt is still running."""

    attempt: str


class Ended(_Event, frozen=True):
    """The code of an attempt has ended. Nothing is recorded if its process dies."""

    attempt: str
    outcome: Outcome


class Ticked(_Event, frozen=True):
    """The job of a schedule ran."""

    schedule: str
    queue: str
    tick_ms: int
    job_id: str


class Enqueued(_Event, frozen=True):
    """The server has accepted a job. The driver does not learn the id or the final state of a workflow node."""

    job: Job
    job_id: str | None = None


class Finished(_Event, frozen=True):
    """The server has reported a job as dead with this error or, without one, as completed or removed.

    `attempts` is how many a dead job has used.
    """

    job: int
    error: str | None = None
    attempts: int = 0


class Cancelling(_Event, frozen=True):
    """The driver is about to cancel a job."""

    job: int


class Retrying(_Event, frozen=True):
    """The driver is about to retry a dead job, with all of its attempts."""

    job: int


class FaultBegan(_Event, frozen=True):
    """Until `FaultEnded`, these workers may be stopped, be killed, crash, or lose their server's data."""

    fault: Fault
    workers: tuple[str, ...]


class FaultEnded(_Event, frozen=True):
    """The processes that the latest fault affected are gone, or the server is back."""


class Deploying(_Event, frozen=True):
    """Workers of another version are about to start."""


class Deployed(_Event, frozen=True):
    """Only workers of this version are left, and the server has come to have this rate limit, in jobs per second."""

    version: int
    rate: float | None


class StartsDue(_Event, frozen=True):
    """A worker has had a free slot for long enough to start these jobs."""

    jobs: tuple[int, ...]


class TicksDue(_Event, frozen=True):
    """These schedules have had enough time to run a tick that is later than `since`."""

    schedules: tuple[str, ...]
    since: float


class TimedOut(_Event, frozen=True):
    """The driver gave up waiting, and ended the run."""

    waiting_for: str


class Step(_Event, frozen=True):
    """The driver's next action. It only makes the history easier to read."""

    description: str


_TaskEvent = Started | Running | Ended | Ticked
_JobEvent = Enqueued | Finished | Cancelling | Retrying
Event = _TaskEvent | _JobEvent | FaultBegan | FaultEnded | Deploying | Deployed | StartsDue | TicksDue | TimedOut | Step


def open_history(directory: Path) -> EventFile[Event]:
    return EventFile(directory, msgspec.json.Decoder(Event))


def finish_marker(directory: Path, job: int) -> Path:
    """Return the file that lets a long job finish."""
    return directory / "finish" / str(job)
