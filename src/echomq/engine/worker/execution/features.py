"""What an executor is given: the worker's resources, and the features of its queue from `wiring/attempt.py`.

An executor runs the jobs of one queue. It belongs to the engine, which must not import features such as workflows,
limits, durable steps or task processes. This module therefore declares the interfaces that the executor needs of them.

The executor calls an entry point in `AttemptFeatures` when it finds that a job uses a feature. The feature can then add
an `Attachment` to the job: an object whose methods the executor calls during the rest of the attempt. For example,
`attach_limits` adds an attachment that asks the server whether the task's limit lets the job start.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from msgspec import Struct, field

from echomq._utils.clock import RandomSource
from echomq.engine.session.server_clock import ServerClock
from echomq.engine.tasks.context import ContextBackend
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.middleware import MiddlewareStack
from echomq.engine.worker.execution.invoke import Invoker, Resolver
from echomq.engine.worker.execution.isolation import Isolation
from echomq.engine.worker.execution.thread_pool import ThreadPool
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.engine.worker.job import ActiveJob, JobProcess
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.telemetry.metrics import QueueMetrics
from echomq.engine.worker.telemetry.stats import WorkerStats
from echomq.serialization.envelope import NodeLink


class JobBackend(ContextBackend, Protocol):
    """A `Context` backend that is called when the handler raises, so that it can finish or undo the job's steps."""

    def conclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Return the exception that decides the outcome of an attempt whose handler has raised `error`."""

    async def aconclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Asynchronous version of `conclude`."""


class TaskProcesses(Protocol):
    """The worker's pool of task processes."""

    has_short_jobs: bool
    can_run_exclusive: bool
    """Whether any task process can run the tasks that can fall back to a thread. The listeners hear of a change."""
    missing_tasks: set[str]
    """The names of such tasks that only the worker process has."""

    async def shrink(self) -> None:
        """Give up all idle processes but one."""

    def fetch_limit(self, unidentified: int, *, only_processes: bool) -> int:
        """Return how many jobs to claim. `unidentified` counts the claimed jobs that may yet need a process."""

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `fetch_limit` may have increased."""

    def announce_shutdown(self, *, is_requested: bool = False) -> None:
        """Tell the task processes of the shutdown. If the shutdown was requested, set their `Context.stopping`."""


class ProcessEvents(Struct, frozen=True):
    """The executor's callbacks for `Allocator` and for a `JobProcess`.

    Attributes:
        on_loading: The job waits for a process to start or to import its task, and not for other jobs.
        on_ready: The job has its process, or may start in a thread.
        on_done: The attempt has ended with this encoded result or this exception, possibly before it started.
    """

    on_loading: Callable[[ActiveJob], None]
    on_ready: Callable[[ActiveJob, Invoker], None]
    on_done: Callable[[ActiveJob, Invoker, bytes | BaseException | None], None]


class ProcessRunner(Protocol):
    """Runs the process jobs of one queue."""

    @property
    def pool(self) -> TaskProcesses:
        """The processes, which all queues share."""

    def create(self, job: ActiveJob, invoker: Invoker, events: ProcessEvents) -> JobProcess:
        """Return the object that runs a prepared job in a task process. Call this in the job's context."""


class AttemptFeatures(Struct, frozen=True, kw_only=True):
    """The features of one queue. A job that succeeds without using any calls none of them.

    Attributes:
        backend: Serves a job's `Context`.
        processes: If None, every `def` job runs in a thread.
        attach_workflow_node: Called, before it is decoded, for a job that is part of a workflow.
        attach_limits: Called for a decoded job whose task is unique or may be limited, in any thread. Idempotent.
        may_block: Returns whether a limit may refuse the job with this payload, so that `max_jobs` counts it later.
        end_steps: Called for a job with durable steps that has failed for good or was cancelled. Returns whether any
            steps have to be undone.
        resume_output: Called at the start of a job whose earlier attempts have used `ctx.emit`, with their state.
        close: Waits up to this many seconds for what the hooks of finished jobs have left to send.
    """

    backend: JobBackend
    processes: ProcessRunner | None
    attach_workflow_node: Callable[[ActiveJob, NodeLink], None]
    attach_limits: Callable[[ActiveJob], None]
    may_block: Callable[[bytes | None], bool]
    end_steps: Callable[[ActiveJob], Awaitable[bool]]
    resume_output: Callable[[ActiveJob, bytes], None]
    close: Callable[[float], Awaitable[None]]


class WorkerResources(Struct, frozen=True, kw_only=True):
    """Everything shared by the executors of one worker."""

    resolver: Resolver
    options: WorkerOptions
    threads: ThreadPool
    server_clock: ServerClock
    stats: WorkerStats
    rng: RandomSource
    lifespan_resources: LifespanResources
    middleware: MiddlewareStack = field(default_factory=MiddlewareStack)
    metrics: Mapping[str, QueueMetrics] = field(default_factory=dict)
    """Receives the attempts, by queue. Empty if metrics are off."""
    hook_threads: ThreadPool | None = None
    """Runs sync outcome hooks, which do not occupy a slot. If None, they use `threads`."""
    callback_threads: ThreadPool | None = None
    """Runs validators and other callbacks (`callbacks.py`), so that they never wait for hooks. None means `threads`."""
    lifespans_s: float | None = 0.0
    """How long the lifespans took that task processes enter too. None if the worker's are not its application's."""
    pooled_queues: frozenset[str] = frozenset()
    """The queues whose jobs run in task processes even if their task names no executor."""
    turns: ThreadTurns | None = None
    """Keeps such a job apart from other `def` jobs in the worker process. None if no task is exclusive."""
    isolation: Isolation = field(default_factory=Isolation)
    on_stuck: Callable[[], None] | None = None
    """Asks for this process to be replaced. Called when a handler is still running at its hard timeout."""
    ends_process: bool = False
    """Whether the process exits after the shutdown, and so kills the threads that are still running."""
    on_interrupt: Callable[[KeyboardInterrupt], None] | None = None
    """Called when a job raises a `KeyboardInterrupt` on the event loop, which may be a real Ctrl-C."""
