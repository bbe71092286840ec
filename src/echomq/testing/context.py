"""A fake job, for tests that call a task function directly."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from time import monotonic
from typing import Any, Final

import msgspec

from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks.context import Context, UpdateKind
from echomq.tasks.workflows.builder import Workflow, build_graph

__all__ = ["FakeJob"]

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
        lane: The lane name.
        attempt: The attempt number.
        is_last_attempt: The value of `Context.is_last_attempt`.
        enqueued_at: The value of `Context.enqueued_at`. Defaults to now.
        state: The value of `Context.state`.
        payload: The undecoded payload, for testing `Worker.raw` handlers.
        headers: The job's headers.
        timeout: The time limit in seconds. It is reported to the task but not enforced.
        checkpoint: The initial checkpoint. Replaced when the task saves one.
        cancelled: The value of `Context.cancelled`.
        stopping: The value of `Context.stopping`.
        resources: The objects that `Context.get` can return.
        progress_updates: The `(fraction, message)` pairs that the task reported.
        logs: The lines that the task logged.
        workflow_results: What successive calls of `Context.wait_for` return. An exception is raised instead.
        workflows: The workflows that the task passed to `wait_for`.
    """

    job_id: JobId = _DEFAULT_JOB_ID
    task_name: str = "task"
    queue: str = "default"
    lane: str | None = None
    attempt: int = 1
    is_last_attempt: bool = False
    enqueued_at: datetime = field(default_factory=lambda: datetime.now(UTC), compare=False)
    state: dict[str, Any] = field(default_factory=dict)
    payload: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    timeout: float | None = None
    checkpoint: object = None
    cancelled: str | None = None
    stopping: bool = False
    resources: tuple[object, ...] = ()
    progress_updates: list[tuple[float | None, str | None]] = field(default_factory=list)
    logs: list[str] = field(default_factory=list)
    workflow_results: list[object] = field(default_factory=list)
    workflows: list[Workflow[Any]] = field(default_factory=list)
    started_at: float | None = field(default_factory=monotonic, init=False, repr=False, compare=False)

    @property
    def token(self) -> int:
        """The value of `Context.token`, which equals `attempt`."""
        return self.attempt

    @property
    def last_started_token(self) -> int:
        """The value of `Context.last_started_token`, as if every earlier attempt had started."""
        return self.token - 1

    @property
    def retries(self) -> int:
        """The value of `Context.retries`, as if every earlier attempt had failed."""
        return self.attempt - 1

    @property
    def context(self) -> Context:
        """The context to pass to the task."""
        return Context(self, _RecordingBackend(self))

    def observe_abort(self) -> str | None:
        """Return `cancelled`. Called by the context."""
        return self.cancelled


class _RecordingBackend:
    """A `ContextBackend` that stores updates on the fake job."""

    def __init__(self, job: FakeJob) -> None:
        self._job = job

    @property
    def stopping(self) -> bool:
        return self._job.stopping

    @property
    def lifespan_resources(self) -> Mapping[type, object]:
        return {type(resource): resource for resource in self._job.resources}

    async def await_for(self, job: FakeJob, workflow: Workflow[Any]) -> object:
        return self.wait_for(job, workflow)

    def wait_for(self, job: FakeJob, workflow: Workflow[Any]) -> object:
        build_graph(workflow)
        job.workflows.append(workflow)
        if len(job.workflows) > len(job.workflow_results):
            expected = "a list with one result per call of `wait_for`"
            raise InvalidOptionError("workflow_results", job.workflow_results, expected)
        result = job.workflow_results[len(job.workflows) - 1]
        if isinstance(result, BaseException):
            raise result
        return result

    async def aupdate(self, job: FakeJob, kind: UpdateKind, data: bytes) -> None:
        self.update(job, kind, data)

    def update(self, job: FakeJob, kind: UpdateKind, data: bytes) -> None:
        if kind == "progress":
            progress = msgspec.json.decode(data)
            job.progress_updates.append((progress.get("fraction"), progress.get("message")))
        elif kind == "log":
            job.logs.append(data.decode())
        else:
            job.checkpoint = msgspec.json.decode(data)
