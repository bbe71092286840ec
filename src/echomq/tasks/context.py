"""The `Context` passed to a running task, and the `Depends` marker for dependency injection."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from time import monotonic
from typing import Any, Literal, NoReturn, Protocol, TypeVar, cast

import msgspec

from echomq._utils.blocking import blocking, blocking_wait
from echomq._utils.validation import Duration
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks.retry import Fail, Retry, Snooze

__all__ = [
    "Context",
    "ContextBackend",
    "ContextJob",
    "Dependency",
    "DependencyOverrides",
    "Depends",
    "UpdateKind",
    "WorkflowLike",
    "encode_progress",
    "find_resource",
]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

UpdateKind = Literal["progress", "log", "checkpoint"]

DependencyOverrides = dict[Callable[..., object], Callable[..., object]]
"""Maps providers that were passed to `Depends` to those that a test uses instead."""


class _HasResult(Protocol[T_co]):
    def result(self) -> T_co: ...


class WorkflowLike(Protocol[T_co]):
    """The shape of a `Workflow`, which is built on tasks and therefore cannot be imported here."""

    def enqueue(self) -> _HasResult[T_co]:
        """Submit the workflow."""
        ...

    def optional(self) -> object:
        """Distinguishes a workflow from a task, which can also be enqueued."""
        ...


class ContextJob(Protocol):
    """The job state that a `Context` reads. Implemented by the worker's `ActiveJob` and by `FakeJob`."""

    job_id: JobId
    task_name: str
    queue: str
    lane: str | None
    payload: bytes | None
    started_at: float | None

    @property
    def attempt(self) -> int:
        """The attempt number."""
        ...

    @property
    def token(self) -> int:
        """The fencing token."""
        ...

    @property
    def retries(self) -> int:
        """The number of earlier attempts that count toward `max_attempts`."""
        ...

    @property
    def last_started_token(self) -> int:
        """The token of the last earlier attempt whose start was reported, or 0."""
        ...

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job has no attempts left after this one."""
        ...

    @property
    def enqueued_at(self) -> datetime:
        """When the job was enqueued."""
        ...

    @property
    def state(self) -> dict[str, Any]:
        """Storage for middleware."""
        ...

    @property
    def headers(self) -> Mapping[str, str]:
        """The job's headers."""
        ...

    @property
    def timeout(self) -> float | None:
        """The time limit in seconds."""
        ...

    @property
    def checkpoint(self) -> object:
        """The latest checkpoint, decoded."""
        ...

    def observe_abort(self) -> str | None:
        """Return why the task should stop, if it should, and record that the task has seen it."""
        ...


class ContextBackend(Protocol):
    """Connects a `Context` to the worker. Its methods receive the job that the context was created with."""

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        ...

    @property
    def lifespan_resources(self) -> Mapping[type, object]:
        """The objects yielded by the app's lifespans, by type."""
        ...

    def update(self, job: Any, kind: UpdateKind, data: bytes) -> None:
        """Store an encoded progress report, log line or checkpoint."""
        ...

    async def aupdate(self, job: Any, kind: UpdateKind, data: bytes) -> None:
        """Asynchronous version of `update`."""
        ...

    def wait_for(self, job: Any, workflow: Any) -> Any:
        """Return the result of a child workflow, or end the attempt to wait for it."""
        ...

    async def await_for(self, job: Any, workflow: Any) -> Any:
        """Asynchronous version of `wait_for`."""
        ...


class Context:
    """Gives a running task access to its job.

    Annotate the task's first parameter with `Context` to receive one. The worker supplies it, so callers leave it
    out. In unit tests, use `echomq.testing.FakeJob().context`.

    A context is valid until the task returns, and its attributes can be read from any thread. If the job's lease
    was lost, progress, log lines and checkpoints are discarded and `cancelled` is set.

    Example:
        ```py
        @app.task
        def export(ctx: Context, report_id: int) -> None:
            ctx.progress(0.5, "rendering")
        ```
    """

    __slots__ = ("_backend", "_job")

    def __init__(self, job: ContextJob, backend: ContextBackend) -> None:
        self._job = job
        self._backend = backend

    def __repr__(self) -> str:
        return f"Context(task={self.task!r}, job_id={self.job_id}, attempt={self.attempt})"

    @property
    def job_id(self) -> JobId:
        """The job id. It is the same for every attempt."""
        return self._job.job_id

    @property
    def task(self) -> str:
        """The task name. Empty in a `Worker.raw` handler."""
        return self._job.task_name

    @property
    def queue(self) -> str:
        """The queue name."""
        return self._job.queue

    @property
    def lane(self) -> str | None:
        """The job's lane, or None if it has none."""
        return self._job.lane

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1.

        It includes earlier attempts that snoozed, were interrupted by a shutdown or lost their worker. To count
        failures, use `retries`.
        """
        return self._job.attempt

    @property
    def token(self) -> int:
        """The fencing token of this attempt's lease, for low-level calls.

        It counts every claim, so it exceeds `attempt` if a worker has released the job without starting it. A server
        failover can undo a claim, so that two runs get the same token and attempt number.
        """
        return self._job.token

    @property
    def retries(self) -> int:
        """The number of earlier attempts that count toward `max_attempts`: 0 until the job has failed or crashed."""
        return self._job.retries

    @property
    def last_started_token(self) -> int:
        """The `token` of the last earlier attempt whose start the server has recorded, or 0.

        Unless the task has `record_start=True`, a first attempt can have run without a record.
        """
        return self._job.last_started_token

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job is dead-lettered if this attempt fails. `Fail` and `never_retry` can end it earlier."""
        return self._job.is_last_attempt

    @property
    def enqueued_at(self) -> datetime:
        """When the job's id was created, in UTC on the producer's clock. It is the same for every attempt."""
        return self._job.enqueued_at

    @property
    def state(self) -> dict[str, Any]:
        """A dictionary in which hooks and the task can share objects. It is local to this attempt and process."""
        return self._job.state

    @property
    def payload(self) -> bytes | None:
        """The undecoded payload, for `Worker.raw` handlers. None if the job has no payload."""
        return self._job.payload

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that the job was enqueued with."""
        return self._job.headers

    @property
    def timeout(self) -> float | None:
        """The time limit of this attempt in seconds, or None if there is no limit."""
        return self._job.timeout

    @property
    def time_left(self) -> float | None:
        """Seconds until this attempt times out (never negative), or None if there is no limit."""
        timeout, started_at = self._job.timeout, self._job.started_at
        if timeout is None or started_at is None:
            return timeout
        return max(0.0, started_at + timeout - monotonic())

    @property
    def cancelled(self) -> str | None:
        """The reason the task should stop now, or None if it can continue.

        Set when the job is cancelled, times out or loses its lease, and when the worker's shutdown timeout expires.
        Async tasks also receive `asyncio.CancelledError`. Sync tasks cannot be interrupted and should check this
        regularly. A task that sees a reason here and then returns None is treated as interrupted, not completed.
        """
        return self._job.observe_abort()

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down. A long task can respond by saving a checkpoint and snoozing."""
        return self._backend.stopping

    @property
    def checkpoint_value(self) -> object:
        """The latest checkpoint of this or an earlier attempt as decoded JSON, or None if there is none."""
        return self._job.checkpoint

    def get(self, resource_type: type[T]) -> T:
        """Return an object yielded by one of the app's lifespans.

        Args:
            resource_type: The object's class, or one of its base classes.

        Raises:
            InvalidOptionError: No lifespan yields this type, or the task uses `executor="process"`.
        """
        resources = self._backend.lifespan_resources
        resource = find_resource(resources, resource_type)
        if resource is None:
            available = ", ".join(cls.__name__ for cls in resources) or "none"
            expected = f"a type yielded by a lifespan in this process (available: {available})"
            raise InvalidOptionError("resource_type", resource_type.__name__, expected)
        return cast("T", resource)

    @blocking
    def progress(self, fraction: float | None = None, message: str | None = None) -> None:
        """Store the job's progress and publish it to subscribers.

        If the server is unreachable or out of memory, the report is dropped.

        Args:
            fraction: The completed share of the work, from 0 to 1.
            message: A status message. The encoded report is limited to 4 KiB.

        Raises:
            InvalidOptionError: `fraction` is not a number from 0 to 1.
            PayloadTooLargeError: The report is too large.
        """
        self._backend.update(self._job, "progress", encode_progress(fraction, message))

    async def aprogress(self, fraction: float | None = None, message: str | None = None) -> None:
        """Asynchronous version of `progress`."""
        await self._backend.aupdate(self._job, "progress", encode_progress(fraction, message))

    @blocking
    def log(self, line: str) -> None:
        """Append a line to the job's log on the server. Only the most recent lines are kept.

        If the server is unreachable or out of memory, the line is dropped.

        Raises:
            InvalidOptionError: `line` is not a string.
        """
        self._backend.update(self._job, "log", _encode_log_line(line))

    async def alog(self, line: str) -> None:
        """Asynchronous version of `log`."""
        await self._backend.aupdate(self._job, "log", _encode_log_line(line))

    @blocking
    def checkpoint(self, value: object) -> None:
        """Save a value that later attempts can read from `checkpoint_value`, replacing the previous one.

        Args:
            value: A JSON-serializable value of at most 64 KiB.

        Raises:
            InvalidOptionError: `value` is not JSON-serializable.
            EchoMQError: The checkpoint could not be stored.
        """
        self._backend.update(self._job, "checkpoint", _encode_checkpoint(value))

    async def acheckpoint(self, value: object) -> None:
        """Asynchronous version of `checkpoint`."""
        await self._backend.aupdate(self._job, "checkpoint", _encode_checkpoint(value))

    @blocking_wait
    def wait_for(self, workflow: WorkflowLike[T]) -> T:
        """Run a workflow and return its result, without occupying a slot in the meantime.

        The first call starts the workflow and ends this attempt, which is not counted. When the workflow has ended,
        **the task runs again from the top**, and the same call returns. Calls are matched by their order, so a task
        must make the same calls on every run, one at a time. The `workflow` of a repeated call is ignored.

        Cancelling the job cancels the workflow. Unless the task catches `WorkflowFailedError`, the job is dead at once.
        Retrying the dead job continues its last workflow from the failed steps. Automatic retries never do.

        Raises:
            WorkflowFailedError: The workflow failed or was cancelled.
            WorkflowNotFoundError: The workflow was deleted.
            InvalidWorkflowError: The workflow is invalid, calls overlap, or the job has made 1,000 calls.
        """
        return cast("T", self._backend.wait_for(self._job, workflow))

    async def await_for(self, workflow: WorkflowLike[T]) -> T:
        """Asynchronous version of `wait_for`."""
        return cast("T", await self._backend.await_for(self._job, workflow))

    def snooze(self, delay: Duration) -> NoReturn:
        """Raise `Snooze` to run the job again later, without counting this attempt.

        Args:
            delay: The wait, in seconds or as a timedelta.
        """
        raise Snooze(delay)

    def retry(self, delay: Duration | None = None, *, reason: str | None = None) -> NoReturn:
        """Raise `Retry` to fail this attempt. The job runs again if it has attempts left.

        Args:
            delay: The wait, in seconds or as a timedelta. Defaults to the task's backoff.
            reason: Stored as the attempt's error.
        """
        raise Retry(delay, reason=reason)

    def fail(self, reason: str) -> NoReturn:
        """Raise `Fail` to dead-letter the job, even if it has attempts left.

        Args:
            reason: Stored as the job's error.
        """
        raise Fail(reason)


@dataclass(frozen=True, slots=True)
class Dependency:
    """The marker that `Depends` returns."""

    provider: Callable[..., object]


def Depends(provider: Callable[..., object]) -> Any:  # noqa: N802 - the name that FastAPI established
    """Mark a task parameter as supplied by the worker.

    Write `db: Session = Depends(get_session)`. The parameter is not part of the payload.
    `db: Annotated[Session, Depends(get_session)]` runs the same way, but type checkers then expect callers to pass it.

    Args:
        provider: A class yielded by a lifespan, or a callable that takes no arguments or only the `Context`. It may
            be async, and may be a generator that yields once and cleans up after the task.

    Raises:
        InvalidOptionError: `provider` is not callable.
    """
    if not callable(provider):
        raise InvalidOptionError("provider", type(provider).__name__, "a function or class, not the result of a call")
    return Dependency(provider)


def find_resource(resources: Mapping[type, object], resource_type: type) -> object:
    """Return the lifespan resource of the given type or a subclass, or None."""
    if resource_type in resources:
        return resources[resource_type]
    return next((resource for cls, resource in resources.items() if issubclass(cls, resource_type)), None)


def encode_progress(fraction: float | None, message: str | None) -> bytes:
    """Encode a progress report as a JSON object, omitting fields that are None."""
    fields: dict[str, object] = {}
    if fraction is not None:
        if not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise InvalidOptionError("fraction", fraction, "a number from 0 to 1 (pass text as `message=`)")
        fields["fraction"] = fraction
    if message is not None:
        fields["message"] = str(message)
    return msgspec.json.encode(fields)


def _encode_log_line(line: str) -> bytes:
    if not isinstance(line, str):
        raise InvalidOptionError("line", line, "a string")
    return line.encode("utf-8", "replace")


def _encode_checkpoint(value: object) -> bytes:
    try:
        return msgspec.json.encode(value, enc_hook=str.__str__)  # The hook only accepts subclasses, such as JobId.
    except Exception as error:
        raise InvalidOptionError("checkpoint", value, "JSON-serializable") from error
