"""The `Context` passed to a running task, and the `Depends` marker for dependency injection.

A `Context` validates its arguments, and delegates the work. It reads the job's fields from a `ContextJob`, and writes
through a `ContextBackend`. The worker implements both, and so does `echomq.testing` for unit tests.

A *durable step* is a call whose outcome is stored with the job, so that later attempts get the stored outcome and do
not repeat the call. Sleeps, waits and iterations are steps too. A *lifespan* is a context manager that a worker enters
at startup, to provide an object such as a connection pool.
"""

import inspect
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from types import UnionType
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, TypeVar, cast, overload
from uuid import UUID, uuid5

import msgspec

from echomq._stopping.blocking import blocking, blocking_wait
from echomq._stopping.interrupts import shielded_iterator
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.text import to_text
from echomq._utils.validation import Duration, check_number, to_ms, to_unix_ms
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.read_ahead import LoopIterator
from echomq.engine.tasks.retry import BackoffOption, Fail, RetryPolicy
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import is_lane_name
from echomq.protocol.output.records import LOG, check_chunk_type
from echomq.protocol.validation import MAX_TIMESTAMP_MS, check_signal_name, check_step_name

T_co = TypeVar("T_co", covariant=True)
if TYPE_CHECKING:
    from echomq.engine.tasks.progress import ProgressReports

# The namespace of `Context.idempotency_key`. Changing it would change the keys of jobs that are in progress.
_KEY_NAMESPACE: Final = UUID("6f1c3a52-0d7e-4b8a-9c35-e2a4b7d91f60")
_NO_OPTIONS: Final[Mapping[str, Any]] = {}
_MAX_AWAITED_SIGNALS: Final = 100

DependencyOverrides = dict[Callable[..., object], Callable[..., object]]
"""Maps providers that were passed to `Depends` to those that a test uses instead."""


@dataclass(frozen=True, slots=True)
class Signal(Generic[T_co]):
    """A signal that a task has received from `Context.wait_for_signal`.

    Attributes:
        name: Which of the awaited signals it is.
        value: What the sender passed, converted to the requested type.
    """

    name: str
    value: T_co


class RunningStep(msgspec.Struct, eq=False):
    """A call of the function of a durable step.

    Attributes:
        retries: How many earlier calls have failed.
        has_seen_stop: Whether the function has seen `Context.cancelled` or `Context.stopping` set.
        nested: The names of the steps that the function has called. They are retried along with this step.
        outer_transactions: The database transactions that were already open when the step began.
    """

    job: object
    name: str
    retries: int
    is_last_attempt: bool
    outer_transactions: Sequence[object] = ()
    has_seen_stop: bool = False
    nested: list[str] = msgspec.field(default_factory=list)

    @staticmethod
    def of(job: object) -> "RunningStep | None":
        """Return the step in which the calling code runs, or None if there is none or it belongs to another job."""
        step = CURRENT_STEP.get()
        return step if step is not None and step.job is job else None


CURRENT_STEP: Final[ContextVar[RunningStep | None]] = ContextVar("echomq_step", default=None)

CURRENT_JOB: Final[ContextVar[Any]] = ContextVar("echomq_job", default=None)
"""The worker's `ActiveJob`, or None. It is defined here so that a producer can read it without importing the worker."""


@dataclass(slots=True)
class LaneScope:
    """Passes a lane on from code that is not a running job: a hook, or a task in Celery's own pool."""

    lane: str | None

    def __enter__(self) -> None:
        LANE_SCOPE.set(self)

    def __exit__(self, *_: object) -> None:
        self.lane = None  # Unlike resetting the variable, this reaches the threads that have inherited it.


LANE_SCOPE: Final[ContextVar[LaneScope | None]] = ContextVar("echomq_lane_scope", default=None)


def current_lane() -> str | None:
    """Return the lane that new work inherits from the job that is running the calling code.

    Returns:
        None outside a job, if the job has no lane, or if another implementation gave its lane an invalid name.
    """
    job = CURRENT_JOB.get()
    # A pool's thread or a background task keeps the variables of the job that has started it, and then serves others.
    source = job if job is not None and job.finished_at is None else LANE_SCOPE.get()
    lane: str | None = None if source is None else source.lane
    return lane if lane is not None and is_lane_name(lane) else None


class Loop(msgspec.Struct, frozen=True):
    """The arguments of a call of `Context.iterate` or `Context.aiterate`.

    Attributes:
        send_progress: Stores an encoded progress report. It returns an awaitable if the loop `is_async`.
    """

    name: str
    items: Any
    key: Callable[[Any], object] | None
    total: int | None
    chunk_size: int | None
    send_progress: Callable[[bytes], Any]
    is_async: bool


class StepRunner(Protocol):
    """Runs the durable steps of one attempt. `Context` documents them. The asyncio runner returns awaitables.

    A wait ends after `delay_ms` if that is set, and otherwise at `due_ms`.
    """

    def step(self, name: str, function: Callable[[], Any], options: Mapping[str, Any], /) -> Any:
        """Return the step's result."""

    def sleep(self, name: str, delay_ms: int | None, due_ms: int, /) -> Any:
        """Return once the sleep is over."""

    def wait_for_signal(
        self, name: str, signals: tuple[str, ...], hint: object, delay_ms: int | None, due_ms: int, /
    ) -> Any:
        """Return the signal, or None after the timeout."""

    def wait_for(self, name: str, workflow: Any, /) -> Any:
        """Return the workflow's result."""

    def iterate(self, loop: Loop, /) -> Any:
        """Return an iterator over the remaining items."""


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
    recorded_retry: tuple[BaseException, int] | None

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
    def is_last_attempt(self) -> bool:
        """Whether the job has no attempts left after this one."""
        ...

    @property
    def enqueued_at(self) -> datetime:
        """When the job was enqueued."""
        ...

    @property
    def scheduled_at(self) -> datetime | None:
        """The time for which a schedule has created the job."""
        ...

    @property
    def idempotency_scope(self) -> str:
        """What the job's idempotency keys derive from."""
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

    @property
    def reports(self) -> "ProgressReports":
        """Encodes the progress reports of this attempt."""
        ...

    def observe_abort(self) -> str | None:
        """Return why the task should stop, if it should, and record that the task has seen it."""
        ...

    def observe_shutdown(self) -> None:
        """Record that the task has seen `Context.stopping` set."""
        ...


class ContextBackend(Protocol):
    """Connects a `Context` to the worker. Its methods receive the job that the context was created with."""

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        ...

    @property
    def lifespan_resources(self) -> LifespanResources:
        """The objects yielded by the app's lifespans, by type."""
        ...

    def update(self, job: Any, data: bytes) -> None:
        """Store an encoded progress report."""
        ...

    async def aupdate(self, job: Any, data: bytes) -> None:
        """Asynchronous version of `update`."""
        ...

    def emit(self, job: Any, type_name: str, value: object) -> None:
        """Add a chunk to the job's output."""
        ...

    async def aemit(self, job: Any, type_name: str, value: object) -> None:
        """Asynchronous version of `emit`."""
        ...

    def checkpoint(self, job: Any, data: bytes) -> None:
        """Replace the job's checkpoint."""
        ...

    async def acheckpoint(self, job: Any, data: bytes) -> None:
        """Asynchronous version of `checkpoint`."""
        ...

    def steps(self, job: Any) -> StepRunner:
        """Return the synchronous runner of the job's steps."""
        ...

    def asteps(self, job: Any) -> StepRunner:
        """Return the asynchronous runner of the job's steps."""
        ...


class Context:
    """Gives a running task access to its job.

    Annotate the task's first parameter with `Context` to receive one. The worker supplies it, so callers leave it
    out. In unit tests, use `echomq.testing.FakeJob().context`.

    A context is valid until the task returns, and its attributes can be read from any thread. If the job's lease
    was lost, progress, output and checkpoints are discarded and `cancelled` is set.

    Example:
        ```py
        @app.task
        def export(ctx: Context, report_id: int) -> None:
            ctx.progress(0.5, "rendering")
        ```
    """

    __slots__ = ("_backend", "_job", "_step_options")

    def __init__(self, job: ContextJob, backend: ContextBackend, step_options: Mapping[str, Any] = _NO_OPTIONS) -> None:
        self._step_options = step_options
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
        """The job's lane, or None if it has none. The jobs and workflows that it starts inherit the lane."""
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
        """The number of this attempt's fencing token.

        The number grows each time a worker claims the job. It exceeds `attempt` if a worker has claimed the job and put
        it back without starting it. A server failover can undo a claim, so that two runs get the same number. The
        server tells those runs apart, but your database cannot.
        """
        return int(self._job.token)

    @property
    def retries(self) -> int:
        """The number of earlier attempts that count toward `max_attempts`: 0 until the job has failed or crashed.

        The count restarts when a step or an item of `iterate` finishes, or the task saves a new checkpoint. Inside a
        step, this is the number of failures of that step.
        """
        return (RunningStep.of(self._job) or self._job).retries

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job, or the step that the caller is in, has no attempts left if this one fails."""
        return (RunningStep.of(self._job) or self._job).is_last_attempt

    @property
    def enqueued_at(self) -> datetime:
        """When the job's id was created, in UTC on the producer's clock. It is the same for every attempt."""
        return self._job.enqueued_at

    @property
    def scheduled_at(self) -> datetime | None:
        """The tick for which a schedule has created the job, however late the job runs. None for any other job.

        It is in the time zone of the cron schedule, so `ctx.scheduled_at.date()` is the local date. For an interval, it
        is in UTC. Retries and reruns keep it. If the schedule was run on request, it is the time of the request.
        """
        return self._job.scheduled_at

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
        return max(0.0, started_at + timeout - SYSTEM_CLOCK.monotonic())

    @property
    def cancelled(self) -> str | None:
        """The reason the task should stop now, or None if it can continue.

        Set when the job is cancelled, times out or loses its lease, and when the worker's shutdown timeout expires.
        A `def` task is only interrupted for its timeout and before `echomq worker` exits, unless it is `interruptible`.
        It otherwise stops at its next step or item, or when it checks this property.

        Once a task has read a reason here, its attempt counts as interrupted, whatever the task returns.

        A step may read a reason here and return early with a partial result, such as the seats that it has booked so
        far. If the job was cancelled and that result is not None, the step's undo receives the result. If the step has
        stopped for any other reason, such as a shutdown, the result is discarded.
        """
        if (reason := self._job.observe_abort()) is not None and (step := RunningStep.of(self._job)) is not None:
            step.has_seen_stop = True
        return reason

    @property
    def stopping(self) -> bool:
        """Whether the worker has been asked to shut down or to drain. A long task can save a checkpoint and return.

        Once a task has read True here, its attempt counts as interrupted, whatever the task returns. A process that
        replaces itself, as at `--max-jobs`, does not set this property, and lets its jobs finish.
        """
        if not self._backend.stopping:
            return False
        self._job.observe_shutdown()
        if (step := RunningStep.of(self._job)) is not None:
            step.has_seen_stop = True
        return True

    @property
    def checkpoint_value(self) -> object:
        """The latest checkpoint of this or an earlier attempt as decoded JSON, or None if there is none."""
        return self._job.checkpoint

    def get[T](self, resource_type: type[T]) -> T:
        """Return an object yielded by one of the app's lifespans.

        Args:
            resource_type: The object's class, the class in the lifespan's return annotation, or a base class of either.

        Raises:
            InvalidOptionError: No lifespan provides this type, or the job's queue is not one of that lifespan's
                `queues`.
        """
        return cast("T", self._backend.lifespan_resources.get(resource_type, self.queue))

    @blocking
    def progress(self, fraction: float | None = None, message: object = None, data: object = None) -> None:
        """Replace the job's progress report, and publish it to subscribers.

        Of reports in quick succession, only the latest is sent: within 0.25 seconds, and before the attempt's outcome.
        The last report is kept after the job has ended. If the server is unreachable or out of memory, it is dropped.
        A completed job keeps its report for as long as a result, and not at all if the task has `result_ttl=None`.

        Args:
            fraction: The completed share of the work, which is clamped to the range from 0 to 1. NaN is left out.
            message: A status message, which is cut so that the report fits in 4 KiB. A collection, a dataclass or a
                model in this place is taken as `data`.
            data: Anything that `emit` takes, up to 4,000 bytes. Other data is left out, and a warning gives the cause.
        """
        self._backend.update(self._job, self._job.reports.report(fraction, message, data))

    async def aprogress(self, fraction: float | None = None, message: object = None, data: object = None) -> None:
        """Asynchronous version of `progress`."""
        await self._backend.aupdate(self._job, self._job.reports.report(fraction, message, data))

    @blocking
    def emit(self, value: object, *, type: str = "message") -> None:  # noqa: A002 - as in `Chunk`
        """Add a chunk to the job's output, which `JobHandle.output` reads.

        The worker sends chunks in the background, and stores them before the next step, checkpoint or end of the
        attempt. This call only waits if the worker's buffer is full. If the code that has emitted a chunk runs again,
        readers receive a notice to discard that chunk. Chunks that the server cannot store leave a gap, and do not fail
        the job.

        Chunks from a step or an item of `iterate` stay once it has finished. Chunks from outside steps are discarded at
        each attempt, and count toward the job's 1 MiB of output each time. A `checkpoint` keeps the chunks that its
        step, or the code outside steps, has emitted so far.

        If several steps run at once, start a thread that emits inside its step, and give the thread the step's context
        variables, as in `Thread(target=contextvars.copy_context().run, args=(work,))`.

        Args:
            value: Anything that a task can take as an argument, up to 64 KiB.
            type: 1 to 64 letters, digits and `. _ -`. `log`, `reset`, `gap` and `idle` are reserved.

        Raises:
            InvalidOptionError: The type is invalid, or the value cannot be serialized.
            PayloadTooLargeError: The value is too large.
            ValidationError: Several steps are running, and the calling thread or asyncio task has not inherited the
                context of any of them.
        """
        self._backend.emit(self._job, check_chunk_type(type), value)

    async def aemit(self, value: object, *, type: str = "message") -> None:  # noqa: A002
        """Asynchronous version of `emit`."""
        await self._backend.aemit(self._job, check_chunk_type(type), value)

    @blocking
    def log(self, line: str) -> None:
        """Add a line to the job's output, as a chunk of type `log`. Unlike other chunks, it is never superseded.

        The line is cut to 64 KiB.
        """
        self._backend.emit(self._job, LOG, to_text(line))

    async def alog(self, line: str) -> None:
        """Asynchronous version of `log`."""
        await self._backend.aemit(self._job, LOG, to_text(line))

    @blocking
    def checkpoint(self, value: object) -> None:
        """Save a value that later attempts can read from `checkpoint_value`, replacing the previous one.

        If the server is unreachable, this call waits for it for as long as the attempt lasts, as a step does.

        Args:
            value: A JSON-serializable value of at most 64 KiB.

        Raises:
            InvalidOptionError: `value` is not JSON-serializable.
            EchoMQError: The checkpoint could not be stored.
            asyncio.CancelledError: The checkpoint was saved, but the job has been cancelled. It is not raised in a
                step, or once the task has noticed the cancellation.
        """
        self._backend.checkpoint(self._job, _encode_checkpoint(value))

    async def acheckpoint(self, value: object) -> None:
        """Asynchronous version of `checkpoint`."""
        await self._backend.acheckpoint(self._job, _encode_checkpoint(value))

    def options(
        self,
        *,
        max_attempts: int | None = None,
        backoff: BackoffOption | None = None,
        retry_on: type[BaseException] | tuple[type[BaseException], ...] | None = None,
        never_retry: type[BaseException] | tuple[type[BaseException], ...] | None = None,
        undo: Callable[[Any], object] | None = None,
        irreversible: bool | None = None,
    ) -> "Context":
        """Return a context whose steps have these options. The task's own retry options are the defaults.

        Example:
            ```py
            ctx.options(never_retry=CardDeclined, undo=refund).step("charge", charge, order_id)
            ctx.options(irreversible=True).step("ship", ship, order_id)
            ```

        Args:
            max_attempts: How often the function of each step may be called, not counting crashes.
            backoff: The delay between those calls: a fixed delay, a list of delays or a `Backoff`.
            retry_on: Only these exceptions are retried.
            never_retry: These exceptions are never retried.
            undo: A function that reverses the step. It is called with the step's result if the step has finished, and
                the job later fails for good or is cancelled. The function may be async. Its first parameter must not
                have a default, and any other parameters must have one. Undos run newest first, each like a step with
                the same retry options, and the job is dead afterwards.
            irreversible: Once this step has finished, the steps that finished before it are no longer undone.

        Raises:
            InvalidOptionError: A value is invalid, or the step would both have an undo and be irreversible.
        """
        options: dict[str, Any] = {
            "max_attempts": max_attempts,
            "backoff": backoff,
            "retry_on": retry_on,
            "never_retry": never_retry,
        }
        RetryPolicy().with_options(options)  # Only validates the values.
        options |= {"undo": undo, "irreversible": irreversible}
        merged = {**self._step_options, **{name: value for name, value in options.items() if value is not None}}
        if undo is not None:
            _check_undo(undo)
        if "undo" in merged and merged.get("irreversible"):
            raise InvalidOptionError("irreversible", irreversible, "False for a step that has an undo")
        return Context(self._job, self._backend, merged)

    def _runner_without_undo(self, runner: Callable[[Any], StepRunner]) -> StepRunner:
        """Return the runner for a sleep, wait or iteration, or raise if it would ignore `undo` or `irreversible`."""
        if "undo" in self._step_options or self._step_options.get("irreversible"):
            raise Fail("`undo` and `irreversible` only apply to `step` and `astep`. Call this method on `ctx` itself.")
        return runner(self._job)

    @blocking_wait
    def step[**P, T](self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function and store its result with the job. Later attempts get that result without calling it.

        The step that is in progress when a worker crashes runs again. A finished step also runs again if a failure of
        the server loses its result, which the durability level can prevent. Pass `idempotency_key(name)` to external
        APIs, so that they can recognize the repeated call.

        A function that raises is retried, with attempts of its own; see `options`. The task only gets the last
        exception, as a copy that is the same in every attempt. If the task does not catch it, the job is dead.

        Args:
            name: Identifies the step within the job, in up to 200 characters. Sleeps, waits and iterations are steps
                too, and no two can have the same name.
            function: Its result is checked against its return annotation, if it has one. Once it has returned, it is
                not called again, even if the result cannot be serialized.
            *args: Passed to the function.
            **kwargs: Passed to the function.

        Raises:
            Fail: The name is used twice, the result cannot be serialized or no longer matches its annotation, or the
                job would exceed 2,000 steps or `max_payload_bytes` of results, or a database transaction has
                uncommitted changes. The job is dead even if the task catches this.
            StepFailedError: The function has raised `Fail`, or its last attempt has timed out.
            asyncio.CancelledError: The job was cancelled, timed out or lost its lease, or the worker has stopped.
                `except Exception` does not catch it.
        """
        return cast("T", self._backend.steps(self._job).step(name, _bind(function, args, kwargs), self._step_options))

    @overload
    async def astep[**P, T](
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def astep[**P, T](self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def astep[**P, T](self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Asynchronous version of `step`. A function that is not async is called on the event loop.

        Concurrent steps return one at a time, in the order in which they first finished.
        """
        call = _bind(function, args, kwargs)
        return cast("T", await self._backend.asteps(self._job).step(name, call, self._step_options))

    def idempotency_key(self, name: str) -> str:
        """Return a UUID for the step of this name. It is the same in every attempt, and differs between jobs.

        After a restore or a failover, a schedule may fire again for the same scheduled time. The new job then gets the
        same keys as the earlier job.
        """
        return str(uuid5(_KEY_NAMESPACE, f"{self._job.idempotency_scope}:{check_step_name(name)}"))

    @blocking_wait
    def sleep(self, name: str, duration: Duration | datetime) -> None:
        """Wait without occupying a slot or using an attempt.

        This ends the attempt by raising an exception that `except Exception` does not catch. Afterwards **the task
        runs again from the top**, its finished steps return their results, and this call returns.

        Call it from the task's own function. In a step or a concurrent branch, it dead-letters the job.

        Args:
            name: The name of this step. See `step`.
            duration: Seconds or a timedelta from the first call, or a timezone-aware datetime to sleep until. If
                that time has passed, the call returns at once.
        """
        self._runner_without_undo(self._backend.steps).sleep(name, *_to_due("duration", duration))

    async def asleep(self, name: str, duration: Duration | datetime) -> None:
        """Asynchronous version of `sleep`."""
        await self._runner_without_undo(self._backend.asteps).sleep(name, *_to_due("duration", duration))

    @blocking_wait
    def wait_for_signal[V = Any](
        self,
        name: str,
        signals: Sequence[str] = (),
        *,
        timeout: Duration | datetime,
        value_type: type[V] | UnionType | None = None,
    ) -> Signal[V] | None:
        """Wait for a signal from `JobHandle.signal`, the CLI or the dashboard. The task is suspended as in `sleep`.

        Signals are kept until a wait receives them, oldest first, and each is received by one wait.

        Args:
            name: The name of this step. See `step`.
            signals: The names of up to 100 signals, any of which ends the wait. Defaults to the step's name.
            timeout: Seconds or a timedelta from the first call, or a timezone-aware datetime.
            value_type: The annotation of the value. Defaults to `Any`. A signal of another type is rejected, which
                the job's status reports, and the wait continues.

        Returns:
            The signal, or None if none arrived in time.
        """
        names, due = _signal_names(name, signals), _to_due("timeout", timeout)
        return cast(
            "Signal[V] | None",
            self._runner_without_undo(self._backend.steps).wait_for_signal(name, names, value_type or Any, *due),
        )

    async def await_for_signal[V = Any](
        self,
        name: str,
        signals: Sequence[str] = (),
        *,
        timeout: Duration | datetime,  # noqa: ASYNC109 - it outlasts the coroutine
        value_type: type[V] | UnionType | None = None,
    ) -> Signal[V] | None:
        """Asynchronous version of `wait_for_signal`."""
        names, due = _signal_names(name, signals), _to_due("timeout", timeout)
        return cast(
            "Signal[V] | None",
            await self._runner_without_undo(self._backend.asteps).wait_for_signal(name, names, value_type or Any, *due),
        )

    @blocking_wait
    def wait_for[T](self, name: str, workflow: WorkflowLike[T]) -> T:
        """Run a workflow and return its result. The task is suspended as in `sleep`.

        Cancelling the job cancels the workflow. If the workflow fails and the task does not catch
        `WorkflowFailedError`, the job is dead at once. Retrying the dead job continues the workflow, unless the job has
        cleaned up after the failure.

        While the server is too full to accept the workflow, the task sleeps, which uses no attempt.

        Args:
            name: The name of this step. See `step`.
            workflow: What to run. It is ignored if an earlier attempt has started this step.

        Raises:
            WorkflowFailedError: The workflow failed or was cancelled.
            WorkflowNotFoundError: The workflow was deleted.
            ValidationError: The workflow is invalid.
        """
        return cast("T", self._runner_without_undo(self._backend.steps).wait_for(name, workflow))

    async def await_for[T](self, name: str, workflow: WorkflowLike[T]) -> T:
        """Asynchronous version of `wait_for`."""
        return cast("T", await self._runner_without_undo(self._backend.asteps).wait_for(name, workflow))

    @overload
    def iterate[T](
        self,
        name: str,
        items: Iterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: None = None,
    ) -> Iterator[T]: ...
    @overload
    def iterate[T](
        self,
        name: str,
        items: Iterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: int,
    ) -> Iterator[list[T]]: ...
    def iterate[T](
        self,
        name: str,
        items: Iterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: int | None = None,
    ) -> Iterator[T | list[T]]:
        """Yield the items that no attempt has finished yet. An item is finished when the loop asks for the next one.

        If the worker is shutting down, the attempt ends between two items, and another worker continues.
        A later attempt skips the finished items, and so does not see their results. To collect results, use a plain
        `for` loop that calls `step` for each item instead.

        A range, a Django QuerySet, and a sequence of up to 100,000 items with keys may differ between attempts. Any
        other iterable is a *stream*, and must yield the finished items again, unchanged and in the same order. If the
        worker is killed, a stream also repeats the items that finished within 10 ms after its position was last saved.

        A QuerySet is read 500 rows at a time, so each row has its current values, and is skipped if it no longer
        matches. Rows that are added after the loop has begun are left out. The exception is a loop over more than
        10,000 rows whose primary key is not an `AutoField`, such as a UUID. A loop keeps all primary keys in memory if
        it has a to-many join or is not in the order of the primary key.

        Args:
            name: The name of this step. See `step`.
            items: Any iterable except a set, such as a list, a QuerySet, a `csv.reader` or a generator.
            key: Returns what identifies an item. In a sequence, the default is the item's `pk` or `id`, or the item
                itself if it is a string, a number, a UUID or a date. In a stream, the default is the item's whole
                content, or the primary key of a database model.
            total: The number of items, including the finished ones, with which the loop reports its progress. Defaults
                to `len(items)`. Without `total`, the rows of a QuerySet are only counted if it has an order of its own.
            chunk_size: Yield lists of up to this many items. The items of a list finish together.

        Raises:
            InvalidOptionError: `items` is a set, a sliced QuerySet or a QuerySet of over 100,000 rows that cannot be
                resumed in its order, or an item cannot be identified. The job is not retried.
            Fail: The loop is read by something that takes items early, such as `itertools.batched` or `sorted`. Or the
                finished items of a stream or a `Window` have changed, which ends the job even if it is caught.
        """
        sizes, report = _check_sizes(total, chunk_size), partial(self._backend.update, self._job)
        return LoopIterator(name, self._iterate(Loop(name, items, key, *sizes, report, is_async=False)))

    @shielded_iterator
    def _iterate(self, loop: Loop) -> Any:
        return self._runner_without_undo(self._backend.steps).iterate(loop)

    @overload
    def aiterate[T](
        self,
        name: str,
        items: Iterable[T] | AsyncIterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: None = None,
    ) -> AsyncIterator[T]: ...
    @overload
    def aiterate[T](
        self,
        name: str,
        items: Iterable[T] | AsyncIterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: int,
    ) -> AsyncIterator[list[T]]: ...
    def aiterate[T](
        self,
        name: str,
        items: Iterable[T] | AsyncIterable[T],
        *,
        key: Callable[[T], object] | None = None,
        total: int | None = None,
        chunk_size: int | None = None,
    ) -> AsyncIterator[T | list[T]]:
        """Asynchronous version of `iterate`, for `async for`. It also takes an asynchronous iterable."""
        sizes, report = _check_sizes(total, chunk_size), partial(self._backend.aupdate, self._job)
        loop = Loop(name, items, key, *sizes, report, is_async=True)
        return cast("AsyncIterator[T]", self._runner_without_undo(self._backend.asteps).iterate(loop))

    def record_retry(self, error: BaseException, delay: Duration = 0) -> None:
        """Report that this attempt has failed and that the task has enqueued its own retry, as Celery tasks do.

        If the task then returns, its job ends without a result or a record in the history. Logs, metrics, events and
        hooks see a failed attempt that is retried. Other tasks should raise `Retry`.

        Args:
            error: Why the attempt has failed.
            delay: When the new job is due, in seconds or as a timedelta.
        """
        self._job.recorded_retry = (error, to_ms("delay", delay))


@dataclass(frozen=True, slots=True)
class Dependency:
    """The marker that `Depends` returns. Internal."""

    provider: Callable[..., object]


def Depends(provider: Callable[..., object]) -> Any:  # noqa: N802 - the name that FastAPI established
    """Mark a task parameter as supplied by the worker.

    Write `db: Session = Depends(get_session)`. The parameter is not part of the payload.
    `db: Annotated[Session, Depends(get_session)]` runs the same way, but type checkers then expect callers to pass it.

    Args:
        provider: A class that a lifespan provides, or a function that takes no arguments or only the `Context`. The
            function is called for each attempt. It may be async, and may be a generator that yields once and cleans
            up after the task. A class is never called: a worker refuses to start if no lifespan provides it.

    Raises:
        InvalidOptionError: `provider` is not callable.
    """
    if not callable(provider):
        raise InvalidOptionError("provider", type(provider).__name__, "a function or class, not the result of a call")
    return Dependency(provider)


def _bind(function: object, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Callable[[], Any]:
    # The task has probably called the function itself. Fail without a retry, which would repeat that call's effects.
    if not callable(function):
        example = '`ctx.step("charge", charge, order_id)`, not `ctx.step("charge", charge(order_id))`'
        raise Fail(f"A step takes a name and a function, but got {type(function).__name__}. Write {example}.")
    return partial(function, *args, **kwargs)


def _check_sizes(total: int | None, chunk_size: int | None) -> tuple[int | None, int | None]:
    return (
        None if total is None else check_number("total", total),
        None if chunk_size is None else check_number("chunk_size", chunk_size, minimum=1),
    )


def _check_undo(undo: object) -> None:
    """Refuse a wrong signature before the step runs. Otherwise it would only show once the undo is needed."""
    expected = "a function that takes the result of the step"
    if not callable(undo):
        raise InvalidOptionError("undo", type(undo).__name__, expected)
    try:
        signature = inspect.signature(undo, follow_wrapped=False)  # A decorator may supply arguments.
    except ValueError:  # Some built-in functions have none.
        return
    with suppress(TypeError):
        (name,) = signature.bind(None).arguments
        # In `lambda item=item: ...`, the result would silently replace the item.
        if signature.parameters[name].default is inspect.Parameter.empty:
            return
    hint = "Give it one parameter without a default, and bind the others: `lambda result, item=item: release(item)`"
    raise InvalidOptionError("undo", f"function({', '.join(signature.parameters)})", expected, hint=hint)


def _to_due(option: str, value: Duration | datetime) -> tuple[int | None, int]:
    """Return `(delay_ms, due_ms)` for a `StepRunner`: `(None, Unix time)` for a datetime, or else `(delay, 0)`."""
    if isinstance(value, datetime):
        return None, to_unix_ms(option, value)
    return (min(to_ms(option, value), MAX_TIMESTAMP_MS), 0)


def _signal_names(step: str, signals: Sequence[str]) -> tuple[str, ...]:
    names = (signals,) if isinstance(signals, str) else tuple(signals) or (step,)
    if len(names) > _MAX_AWAITED_SIGNALS:
        raise InvalidOptionError("the number of signals", len(names), f"at most {_MAX_AWAITED_SIGNALS}")
    return tuple(map(check_signal_name, names))


def _encode_checkpoint(value: object) -> bytes:
    try:
        return msgspec.json.encode(value, enc_hook=str.__str__)  # The hook only accepts subclasses, such as JobId.
    except Exception as error:
        raise InvalidOptionError("checkpoint", value, "JSON-serializable") from error
