"""A fake job, for tests that call a task function directly.

A real `Context` passes the task's calls to the worker. `FakeJob.context` passes them to the classes below, which record
them on the `FakeJob`. A *step* is a named part of a task whose result is saved, so that a later attempt does not run it
again. An *undo* is the function that reverses a step if the job fails.
"""

from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, Final, cast

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ
from echomq.engine.session.waits import AsyncWaits
from echomq.engine.tasks.context import Context, Loop, Signal, StepRunner
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.progress import ProgressReports, decode_progress_data
from echomq.engine.tasks.retry import Fail, Retry
from echomq.errors import InvalidOptionError, StepFailedError
from echomq.features.output.chunks import cut_log_line, decode_chunk_value, encode_chunk_value
from echomq.features.steps import aio as async_steps
from echomq.features.steps import sync as sync_steps
from echomq.features.steps.sources import check_item, check_iterable
from echomq.features.workflows.builder import Workflow, build_graph
from echomq.protocol.ids import JobId
from echomq.protocol.output.records import LOG
from echomq.protocol.validation import check_step_name
from echomq.serialization.tags import TypeRegistry

_DEFAULT_JOB_ID: Final = JobId.from_snowflake(0)


@dataclass(slots=True, kw_only=True)
class FakeJob:
    """Provides a `Context` without a worker or a server, and records what the task reports through it.

    Attributes can be changed while the task runs, for example `job.cancelled = "timed out"`.

    Example:
        ```py
        job = FakeJob(attempt=2, checkpoint={"row": 10})
        await export(job.context, 7)
        assert job.logs == ["resuming at row 10"]
        ```

    Attributes:
        job_id: The job id.
        task_name: The value of `Context.task`.
        queue: The queue name.
        lane: The name of the job's lane (a sub-queue, such as one for each tenant), or None.
        attempt: The attempt number.
        is_last_attempt: The value of `Context.is_last_attempt`.
        enqueued_at: The value of `Context.enqueued_at`. Defaults to now.
        scheduled_at: The value of `Context.scheduled_at`.
        state: The dictionary in which hooks and the task share objects, as `Context.state`.
        payload: The undecoded payload, for testing `Worker.raw` handlers.
        headers: The job's headers.
        timeout: The time limit in seconds. It is reported to the task but not enforced.
        checkpoint: The initial checkpoint. Replaced when the task saves one.
        cancelled: The value of `Context.cancelled`.
        stopping: The value of `Context.stopping`.
        resources: The objects that `Context.get` can return.
        progress_updates: The `(fraction, message)` pairs that the task reported.
        progress_data: The data of each report that had any, as a reader would get it.
        logs: The lines that the task logged.
        output: The `(type, value)` pairs that the task emitted, with each value as a reader would get it.
        app: The application. Only needed if the task emits or reports values of types that it has registered.
        steps: The results of durable steps by name. A step that is listed here is not run, and others are added.
            List the result of each `Context.wait_for`. If a listed result is an exception, the step raises it.
        undos: The outstanding undos by the names of their steps, each with its argument bound. Call one to test it.
        signals: The signals that `Context.wait_for_signal` can receive. A wait that finds none times out at once.
        sleeps: The names of the task's sleeps, which return at once.
        workflows: The workflows that the task passed to `wait_for`.
        recorded_retry: The error and the delay in milliseconds that the task passed to `record_retry`.
    """

    job_id: JobId = _DEFAULT_JOB_ID
    task_name: str = "task"
    queue: str = "default"
    lane: str | None = None
    attempt: int = 1
    is_last_attempt: bool = False
    enqueued_at: datetime = field(default_factory=SYSTEM_CLOCK.now, compare=False)
    scheduled_at: datetime | None = None
    state: dict[str, Any] = field(default_factory=dict)
    payload: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout: float | None = None
    checkpoint: object = None
    cancelled: str | None = None
    stopping: bool = False
    resources: tuple[object, ...] = ()
    progress_updates: list[tuple[float | None, str | None]] = field(default_factory=list)
    progress_data: list[object] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)
    output: list[tuple[str, object]] = field(default_factory=list)
    app: EchoMQ | None = field(default=None, repr=False, compare=False)
    steps: dict[str, object] = field(default_factory=dict)
    undos: dict[str, Callable[[], object]] = field(default_factory=dict)
    signals: list[Signal[object]] = field(default_factory=list)
    sleeps: list[str] = field(default_factory=list)
    workflows: list[Workflow[Any]] = field(default_factory=list)
    recorded_retry: tuple[BaseException, int] | None = None
    started_at: float | None = field(
        default_factory=lambda: SYSTEM_CLOCK.monotonic(),  # noqa: PLW0108 - the source can be replaced
        init=False,
        repr=False,
        compare=False,
    )
    _reports: ProgressReports | None = field(default=None, init=False, repr=False, compare=False)

    @property
    def reports(self) -> ProgressReports:
        """Encodes the task's progress reports. Read by the context. Internal."""
        if self._reports is None:
            self._reports = ProgressReports(_types_of(self))
        return self._reports

    @property
    def token(self) -> int:
        """The value of `Context.token`, which equals `attempt`."""
        return self.attempt

    @property
    def retries(self) -> int:
        """The value of `Context.retries`, as if every earlier attempt had failed."""
        return self.attempt - 1

    @property
    def idempotency_scope(self) -> str:
        """What `Context.idempotency_key` derives from. Internal."""
        return str(self.job_id)

    @property
    def context(self) -> Context:
        """The context to pass to the task. Each one stands for a new attempt, in which step names are unused."""
        return Context(self, _RecordingBackend(self))

    def observe_abort(self) -> str | None:
        """Return `cancelled`. Called by the context. Internal."""
        return self.cancelled

    def observe_shutdown(self) -> None:
        """Do nothing, because a fake job has no outcome. Called by the context. Internal."""


def _types_of(job: FakeJob) -> TypeRegistry:
    return TypeRegistry() if job.app is None else job.app.registry.types


class _RecordingBackend:
    """A `ContextBackend` that stores updates on the fake job."""

    def __init__(self, job: FakeJob) -> None:
        self._job = job
        self._steps = _FakeSteps(job)

    @property
    def stopping(self) -> bool:
        return self._job.stopping

    @property
    def lifespan_resources(self) -> LifespanResources:
        return LifespanResources(values=self._job.resources)

    def steps(self, _job: FakeJob) -> StepRunner:
        return self._steps

    def asteps(self, _job: FakeJob) -> StepRunner:
        return cast("StepRunner", _AsyncSteps(self._steps))

    async def acheckpoint(self, job: FakeJob, data: bytes) -> None:
        self.checkpoint(job, data)

    def checkpoint(self, job: FakeJob, data: bytes) -> None:
        job.checkpoint = msgspec.json.decode(data)

    async def aupdate(self, job: FakeJob, data: bytes) -> None:
        self.update(job, data)

    def update(self, job: FakeJob, data: bytes) -> None:
        progress = msgspec.json.decode(data)
        job.progress_updates.append((progress.get("fraction"), progress.get("message")))
        if "value" in progress:
            job.progress_data.append(decode_progress_data(data, _types_of(job)))

    async def aemit(self, job: FakeJob, type_name: str, value: object) -> None:
        self.emit(job, type_name, value)

    def emit(self, job: FakeJob, type_name: str, value: object) -> None:
        types = _types_of(job)
        if type_name == LOG:
            job.logs.append(cut_log_line(value))
        else:
            job.output.append((type_name, decode_chunk_value(encode_chunk_value(value, types), types)))


class _FakeSteps:
    """A `StepRunner` that never suspends or retries, and keeps results without serializing them."""

    def __init__(self, job: FakeJob) -> None:
        self.job = job
        self._used: set[str] = set()

    def step(self, name: str, function: Callable[[], object], options: Mapping[str, Any] | None = None) -> object:
        self.claim(name)
        if name not in self.job.steps:
            with _converting_failure(name):
                self.job.steps[name] = function()
        if isinstance(result := self.job.steps[name], BaseException):
            raise result
        if options and options.get("irreversible"):
            self.job.undos.clear()
        elif options and "undo" in options:
            self.job.undos[name] = partial(options["undo"], result)
        return result

    def sleep(self, name: str, *_due: object) -> None:
        self.claim(name)
        self.job.sleeps.append(name)

    def wait_for_signal(self, name: str, signals: tuple[str, ...], *_options: object) -> object:
        def receive() -> Signal[object] | None:
            if (signal := next((each for each in self.job.signals if each.name in signals), None)) is not None:
                self.job.signals.remove(signal)
            return signal

        return self.step(name, receive)

    def wait_for(self, name: str, workflow: Workflow[Any]) -> object:
        def reject() -> None:
            raise InvalidOptionError("steps", self.job.steps, f"a dict with the result of the workflow {name!r}")

        # Validate the workflow without running it. `reject` is only called if the test has listed no result.
        build_graph(workflow)
        self.job.workflows.append(workflow)
        return self.step(name, reject)

    def iterate(self, loop: Loop) -> Iterator[object]:
        check_iterable(loop)
        self.claim(loop.name)
        for chunk in sync_steps.read_chunks(iter(loop.items), loop.chunk_size or 1):
            yield _check_chunk(chunk, loop)

    def claim(self, name: str) -> None:
        """Mark a step name as used in this attempt, and fail the job if it was used before."""
        if check_step_name(name) in self._used:
            raise Fail(f"Step {name!r} is used twice. Give each call its own name.")
        self._used.add(name)


def _check_chunk(chunk: list[object], loop: Loop) -> object:
    """Return what a loop yields for these items, or raise if it could not identify one."""
    for item in chunk:
        check_item(item, loop)
    return chunk if loop.chunk_size else chunk[0]


@contextmanager
def _converting_failure(name: str) -> Iterator[None]:
    """Turn `Fail` or `Retry` from a step's function into `StepFailedError`, since a fake step is never retried."""
    try:
        yield
    except (Fail, Retry) as error:
        raise StepFailedError(name, str(error)) from error


class _AsyncSteps:
    """The asynchronous version of `_FakeSteps`."""

    def __init__(self, steps: _FakeSteps) -> None:
        self._steps = steps

    def __getattr__(self, method: str) -> Callable[..., object]:
        async def call(*args: object) -> object:
            return getattr(self._steps, method)(*args)

        return call

    async def step(self, name: str, function: Callable[[], object], options: Mapping[str, Any]) -> object:
        with _converting_failure(name):
            result = None if name in self._steps.job.steps else await AsyncWaits.call_step(function)
        return self._steps.step(name, lambda: result, options)

    async def iterate(self, loop: Loop) -> AsyncIterator[object]:
        check_iterable(loop)
        self._steps.claim(loop.name)
        async for chunk in async_steps.read_chunks(AsyncWaits.iterate(loop.items), loop.chunk_size or 1):
            yield _check_chunk(chunk, loop)
