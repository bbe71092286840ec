"""The `Worker` class, which assembles the parts of a worker, runs them and shuts them down.

`Worker._run` is the outline. It opens the lifespans and the thread and process pools, declares the application's
schedules and limits on the server, starts the background services, and runs the consumers until a shutdown. An exit
stack then closes everything in reverse order.

A *consumer* fetches and runs the jobs of one queue, or of one shard.

Under the supervisor, each worker process has a `Worker`. Those processes are each other's *siblings*, and share the
slots. A worker that an application runs itself has no supervisor and no siblings.
"""

import asyncio
import contextlib
import math
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Final, Self

from msgspec import Struct, structs

from echomq._redaction import Redactor
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq._utils.errors import ShardCountError, already_running_error
from echomq._utils.event_loop import check_monkey_patches, run_coroutine
from echomq._utils.signals import (
    STOP_SIGNALS,
    InterruptCounter,
    find_signals,
    handle_signals_on_loop,
    respect_nohup,
    select_unhandled,
    stop_on_sigterm,
)
from echomq._utils.text import pluralize
from echomq._utils.validation import check_flag, check_number, check_type
from echomq.app import EchoMQ, state_of
from echomq.engine.session.connections import IS_IN_WORKER
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.lifespans import DeclaredLifespan, Lifespan, LifespanResources
from echomq.engine.tasks.middleware import MiddlewareStack
from echomq.engine.worker.attempt.outcome import RetryDefaults
from echomq.engine.worker.background import BackgroundRun, BackgroundThread
from echomq.engine.worker.cancellation import CancellationListener
from echomq.engine.worker.consumer import SharedServices
from echomq.engine.worker.consumer_set import ConsumerSet
from echomq.engine.worker.execution.allocator import needs_task_process
from echomq.engine.worker.execution.dependencies import enter_lifespans
from echomq.engine.worker.execution.features import WorkerResources
from echomq.engine.worker.execution.hooks import ProcessHooks
from echomq.engine.worker.execution.invoke import RawHandler, RawInvoker, TaskResolver
from echomq.engine.worker.execution.isolation import Isolation
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.execution.thread_pool import ThreadPool
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.engine.worker.fetch.prefetch import PrefetchLimit
from echomq.engine.worker.fetch.slots import JobLimit, SharedCaps, queue_weights
from echomq.engine.worker.fetch.wakeups import SharedWakeups
from echomq.engine.worker.job_table import JobTable
from echomq.engine.worker.leases.heartbeat import Heartbeat
from echomq.engine.worker.log_delivery import flush_records, queue_records
from echomq.engine.worker.maintenance.leadership import Leadership
from echomq.engine.worker.maintenance.maintenance import warn_about_eviction
from echomq.engine.worker.options import WorkerOptions, max_task_processes
from echomq.engine.worker.service import OutageLogger, ServiceContext
from echomq.engine.worker.shutdown import ShutdownPhase, ShutdownReport
from echomq.engine.worker.siblings.table import Siblings
from echomq.engine.worker.telemetry.log import LOG, enable_loggers, finish_logging_setup
from echomq.engine.worker.telemetry.metrics import QueueMetrics, TaskMetrics
from echomq.engine.worker.telemetry.stats import ConsumerHealth, WorkerStats
from echomq.errors import InvalidOptionError
from echomq.features.admin.reporting.listener import RemoteControl
from echomq.features.admin.reporting.reporter import MarkWriter, SeriesWriter, StatusReporter, WorkerRun, run_reporters
from echomq.features.admin.reporting.stacks import StackReader
from echomq.features.admin.workers.control import DesiredState, ReportedControl
from echomq.features.history.worker import RetentionKeeper, create_history_writer
from echomq.features.task_processes.code_files import CodeFiles
from echomq.features.task_processes.fork_server import ForkClient
from echomq.features.task_processes.ipc import IS_TASK_PROCESS, TASK_PROCESS_HOOKS, LoadRequest
from echomq.features.task_processes.process_pool import ProcessPool, check_process_tasks, locate_app
from echomq.features.task_processes.scaler import ScalingOptions, measure_own_size
from echomq.features.task_processes.subprocesses import default_signals_in_forks, export_process_index
from echomq.features.transactions.worker import OutboxRelays
from echomq.protocol.keys import check_queue
from echomq.protocol.scripts import preload_sources
from echomq.wiring.consumers import (
    ConsumerFactory,
    check_capped_queues,
    check_no_process_tasks,
    consumed_keys,
    expected_tasks,
    group_name,
    log_start,
    scale_poll_interval,
    warn_about_caps,
    warn_about_exclusive_tasks,
)
from echomq.wiring.deadlock import DeadlockDetector
from echomq.wiring.declarations import Declarations
from echomq.wiring.enqueue_aio import create_retention

_DEFAULT_OPTIONS: Final = WorkerOptions()


class Supervision(Struct, frozen=True):
    """Connects a worker to the supervisor of `echomq worker`.

    Attributes:
        table: Shows the worker's jobs to the supervisor.
        app_target: The application's `module:attribute`, which task processes import.
        fork_server: Forks the task processes. If None, they are fresh interpreters.
        import_s: How long importing the application took, in seconds.
        on_started: Awaited when the lifespans and task processes are ready, before the first fetch.
        on_stuck: Called when a handler is still running in this process after its hard timeout.
        on_directory_lost: Called when no task process can start, because the working directory is gone.
        isolation: Makes a job that may have crashed a process run alone, in agreement with the sibling processes.
        scaling: What limits the pool of task processes besides its upper bound.
        control: The id by which operators address this process and its siblings, and the *desired state* that operators
            have requested for them, such as a pause.
        on_control: Called with each new desired state, from any thread.
        code: The files that task processes have to find unchanged. None with `--preload`.
        environ: The environment variables from before the import.
    """

    table: JobTable
    app_target: str
    fork_server: ForkClient | None
    import_s: float
    on_started: Callable[[], Awaitable[None]]
    on_stuck: Callable[[], None]
    on_directory_lost: Callable[[], None]
    control: ReportedControl
    on_control: Callable[[DesiredState], None]
    isolation: Isolation
    code: CodeFiles | None = None
    environ: Mapping[str, str] | None = None
    scaling: ScalingOptions = ScalingOptions()


class Worker:
    """Runs an app's tasks.

    In production, start workers with `echomq worker`. Use this class to run a worker in your own process or in a test.
    Async tasks then run on the event loop, tasks with `executor="process"` in subprocesses, and other `def` tasks in
    threads, one job at a time unless they have `executor="thread"`. An in-process worker has no supervisor, so it
    cannot stop a stuck thread or a blocked event loop.

    `stop`, `metrics` and `current_report` are thread-safe. Everything else must be used from the worker's event loop.

    Example:
        ```py
        with app, Worker(app):  # or `async with`, to run it on the current event loop
            print(greet.enqueue("world").result())
        ```

    Args:
        app: The app whose tasks to run.
        queues: A queue name, a sequence of names, or a mapping from name to weight. Defaults to every queue that has
            a task when the worker starts. The queues share `options.concurrency` slots. When several have a backlog,
            they start jobs in proportion to their weights. A sharded queue counts as one.
        strict_priority: Ignore weights, and serve a queue only while all earlier queues are empty or at their
            `options.queue_concurrency`.
        max_jobs: Start this many jobs, and stop once they have finished. None means no limit.
        options: Concurrency, lease, retry and shutdown settings.
        lifespans: The lifespans to enter while the worker runs. Defaults to those registered on `app`, except
            for lifespans that are limited to other queues.
        use_subprocesses: If False, process tasks run in threads, where debuggers and coverage tools can see them.
        clock: The time source, replaceable in tests.
        rng: The source of jitter, replaceable in tests.

    Raises:
        InvalidNameError: A queue name is invalid.
        InvalidOptionError: Another argument is invalid.
    """

    def __init__(
        self,
        app: EchoMQ,
        queues: str | Sequence[str] | Mapping[str, int] | None = None,
        *,
        strict_priority: bool = False,
        max_jobs: int | None = None,
        options: WorkerOptions = _DEFAULT_OPTIONS,
        lifespans: Sequence[Lifespan] | None = None,
        use_subprocesses: bool = True,
        clock: Clock = SYSTEM_CLOCK,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> None:
        check_type("app", app, EchoMQ, "an `EchoMQ` application")
        check_type("queues", queues, Iterable | None, "a name, a list of names or a mapping of names to weights")
        check_type("options", options, WorkerOptions, "a WorkerOptions instance")
        if max_jobs is not None:
            max_jobs = check_number("max_jobs", max_jobs, minimum=1)
        Redactor()  # Reject an invalid ECHOMQ_REDACT now, instead of when a job fails.
        preload_sources()
        self._app = app
        self._state = state_of(app)
        self._weights = None if queues is None else queue_weights(queues)
        self._name = "all queues" if self._weights is None else ", ".join(self._weights)
        self._strict_priority = check_flag("strict_priority", strict_priority)
        self._compares_priorities = False
        self._allows_partial_patches = False
        self._is_suspended = False
        self._job_limit = None if max_jobs is None else JobLimit(max_jobs, self._recycle)
        self._options = options
        self._lifespans = lifespans
        self._use_subprocesses = check_flag("use_subprocesses", use_subprocesses)
        self._clock = clock
        self._rng = rng
        self._supervision: Supervision | None = None  # Set by the subclass that `echomq worker` runs.
        self._ends_process = False  # Set by that subclass.
        self._prefers_task_processes = False  # Set by that subclass. Applies to the tasks that name no executor.
        self._siblings: Siblings | None = None  # Set by that subclass with `--processes`, and by the simulator.
        self._readiness_error: str | None = None  # Set by the owner of a `ManagedWorker`.
        self._raw_invoker: RawInvoker | None = None
        self._shutdown_callbacks: list[Callable[[ShutdownPhase], None]] = []
        self._stats = WorkerStats()
        self._metrics: dict[str, QueueMetrics] = {}
        self._report = ShutdownReport()
        self._phase: ShutdownPhase | None = None
        self._is_recycled = False
        self._flush_deadline = math.inf  # For queued log records, on the event loop's clock.
        self._phase_lock = threading.RLock()  # Reentrant for signal handlers.
        self._desired = self._initial_state = DesiredState()
        # Set only while the worker is running.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._consumers: ConsumerSet | None = None
        self._declarations: Declarations | None = None
        self._leadership: Leadership | None = None
        self._stacks: StackReader | None = None
        self._pool: ProcessPool | None = None
        self._starting_pool: ProcessPool | None = None
        self._task_process_bytes: int | None = None
        self._background: BackgroundRun | None = None
        self._thread: BackgroundThread | None = None
        self._block = contextlib.ExitStack()  # Open during `with worker:`, which may enqueue before `arun` has begun.
        self._error: KeyboardInterrupt | ShardCountError | None = None

    @classmethod
    def raw(
        cls,
        app: EchoMQ,
        queue: str,
        handler: RawHandler,
        *,
        options: WorkerOptions = _DEFAULT_OPTIONS,
        clock: Clock = SYSTEM_CLOCK,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> Self:
        """Create a worker that passes every job of one queue to a handler, without decoding the payload.

        Use this for jobs enqueued through the low-level API or from another language. The app's tasks, lifespans and
        middleware are not used. The worker fires all of the queue's schedules.

        Args:
            app: The app that provides the connection.
            queue: The queue to consume.
            handler: An async or sync function that takes a `Context`, reads `ctx.payload` and returns bytes or None.
                If it raises, the job is retried according to `options`.
            options: Concurrency, lease, retry and shutdown settings. Set `result_ttl` to store results.
            clock: The time source, replaceable in tests.
            rng: The source of jitter, replaceable in tests.

        Raises:
            InvalidNameError: The queue name is invalid.
            InvalidOptionError: Another argument is invalid.
        """
        if not callable(handler):
            raise InvalidOptionError("handler", handler, "a function that takes a Context")
        worker = cls(app, check_queue(queue), options=options, lifespans=(), clock=clock, rng=rng)
        worker._raw_invoker = RawInvoker(handler, options.result_ttl_ms)
        return worker

    def __repr__(self) -> str:
        return f"Worker({self._name})"

    @property
    def options(self) -> WorkerOptions:
        """The worker's settings."""
        return self._options

    @property
    def stats(self) -> WorkerStats:
        """A snapshot of the counters, which accumulate from the worker's creation."""
        return self._stats.copy()

    @property
    def metrics(self) -> Sequence[TaskMetrics]:
        """A snapshot of the counters and histograms of each queue and task. Empty if `record_metrics` is off."""
        return [task for queue in self._metrics.copy().values() for task in queue.snapshot()]

    @property
    def running(self) -> int:
        """The number of jobs currently running."""
        return 0 if self._consumers is None else self._consumers.running

    @property
    def concurrency(self) -> int:
        """The number of slots: `options.concurrency`, unless an operator has changed it."""
        return self._desired.concurrency or self._options.concurrency

    @property
    def is_stopping(self) -> bool:
        """Whether a shutdown has been requested and is not yet complete."""
        return self._phase is not None

    def health(self) -> Sequence[ConsumerHealth]:
        """Return the state of each queue's consumer, or an empty sequence if the worker is not running."""
        return () if self._consumers is None else self._consumers.health()

    def current_report(self) -> ShutdownReport:
        """Return the shutdown report as it would be if the process exited now.

        While the worker runs, unacknowledged jobs are listed as abandoned. Afterwards, this is the final report.
        """
        consumers = self._consumers
        return self._report if consumers is None else consumers.current_report()

    def add_shutdown_callback(self, callback: Callable[[ShutdownPhase], None]) -> None:
        """Register a function to call as the shutdown progresses.

        Args:
            callback: Receives the `ShutdownPhase`. It runs wherever `stop` is called, which may be another thread or
                a signal handler, so it must not block or raise.
        """
        self._shutdown_callbacks.append(callback)

    def run(self, *, ctrl_c_raises: bool = True) -> ShutdownReport:
        """Process jobs until `stop` is called. A stopped worker can be run again.

        Connection failures and transient server errors are retried. If this call is interrupted or a fatal error
        occurs, the worker releases its jobs immediately before the exception propagates. In the main thread, SIGTERM
        stops the worker gracefully, unless the program has a handler for it.

        Args:
            ctrl_c_raises: Whether Ctrl-C raises `KeyboardInterrupt` in this process. If so, a `KeyboardInterrupt` in
                an async task fails that attempt, stops the worker and is re-raised. Pass False if you handle SIGINT
                yourself; it is then treated like any other exception.

        Returns:
            A report on the jobs that the worker held when it began to shut down.

        Raises:
            UsageError: The worker is already running, or this thread is running an event loop.
            InvalidTaskError: A task has unusable type annotations or dependencies.
            InvalidArgumentsError: A periodic task's arguments do not match its signature.
            ValidationError: gevent or eventlet has patched this process, or the app's shard count for a queue differs
                from the server's. If the count changes while the worker runs, it shuts down gracefully first.
            EchoMQError: A fatal error occurred, such as `HandshakeError` or `ClosedError`.
        """
        with stop_on_sigterm(self._stop_gracefully, then_terminate=False):
            return run_coroutine(self.arun(ctrl_c_raises=ctrl_c_raises), "run")

    async def arun(self, *, ctrl_c_raises: bool = True) -> ShutdownReport:
        """Asynchronous version of `run`. Async tasks run on the caller's event loop.

        The program may have other work than this worker, so SIGTERM ends the process once the worker has stopped.
        """
        with stop_on_sigterm(self._stop_gracefully, then_terminate=True):
            return await self._run(ctrl_c_raises=ctrl_c_raises)

    def _stop_gracefully(self) -> None:
        self.shut_down(ShutdownPhase.GRACEFUL)

    async def _run(self, *, ctrl_c_raises: bool) -> ShutdownReport:
        if self._loop is not None:
            raise already_running_error(self._name)
        self._loop = asyncio.get_running_loop()
        self._desired = self._initial_state
        self._flush_deadline = math.inf
        try:
            self._check_patches()
            self._state.session.address.check_settings()  # Otherwise every service would log the error first.
            if self._options.release is None and (release := os.environ.get("ECHOMQ_RELEASE", "").strip()):
                self._options = replace(self._options, release=release)
            if self._raw_invoker is None:
                _check_tasks(self._app, checks_imports=self._use_subprocesses and self._supervision is None)
            weights = self._weights or queue_weights(sorted(self._state.registry.queues))
            check_capped_queues(weights, self._options)
            if self._options.process_pool_size == 0 and self._use_subprocesses and self._raw_invoker is None:
                check_no_process_tasks(self._app, weights)
            export_process_index()
            _warn_about_inherited_context()
            async with contextlib.AsyncExitStack() as stack:
                stack.enter_context(self._announce())
                stack.callback(IS_IN_WORKER.reset, IS_IN_WORKER.set(True))
                run = WorkerRun()
                context = ServiceContext(queue="*", stats=self._stats, rng=self._rng, outage=OutageLogger(self._clock))
                async with contextlib.AsyncExitStack() as startup:
                    # Only a lifespan can make the start slow enough to be worth reporting. Under `echomq worker`, there
                    # is always a lifespan.
                    if self._declared_lifespans:
                        reporter = self._create_status_reporter(run, weights)
                        await startup.enter_async_context(reporter.report_slow_start(lambda: self.is_stopping))
                    resources = await self._open_resources(stack, weights, ctrl_c_raises=ctrl_c_raises)
                    await self._start_task_processes(resources, weights)
                    await self._join_fleet(stack, weights, context)
                stack.callback(asyncio.create_task(warn_about_eviction(self._state.session)).cancel)
                self._consumers = await self._start_services(stack, run, resources, weights, context)
                stack.callback(self._notify_shutdown, ShutdownPhase.CLEANUP)
                self._forward_stop()
                if self._supervision is not None:
                    await self._supervision.on_started()
                    await self._consumers.wait_for_inherited()
                log_start(self._app, weights, self.concurrency, is_raw=self._raw_invoker is not None)
                self._report = await self._consumers.run()
                self._consumers = None  # Makes the final report available even if the cleanup hangs.
                self._limit_flush()
                # Deliver queued log records now, because log handlers may need the lifespans. Skip that if jobs are
                # still running, because those jobs are only retried once this process has exited.
                if not self._report.still_running:
                    await flush_records(lambda: self._flush_deadline)
                if self._error is not None:
                    raise self._error
            return self._report
        finally:
            self._consumers = self._declarations = self._leadership = self._stacks = None
            self._loop = self._error = self._phase = None
            self._is_recycled = False

    def stop(self) -> None:
        """Request a shutdown without waiting for it. Safe to call from any thread or from a signal handler.

        The first call stops fetching and gives running jobs `shutdown_timeout` to finish. A second call cancels and
        releases them immediately. If the worker is not running, the request applies to the next `run`.
        """
        is_repeated = self._phase is not None and self._phase >= ShutdownPhase.GRACEFUL
        self.shut_down(ShutdownPhase.IMMEDIATE if is_repeated else ShutdownPhase.GRACEFUL)

    def shut_down(self, phase: ShutdownPhase) -> None:
        """Like `stop`, but idempotent: request a phase, unless the shutdown has already reached it.

        Args:
            phase: `DRAINING`, `GRACEFUL` or `IMMEDIATE`.
        """
        self._enter_phase(phase, is_recycled=False)

    def _enter_phase(self, phase: ShutdownPhase, *, is_recycled: bool) -> None:
        with self._phase_lock:
            is_new = self._phase is None or self._phase < phase
            # A worker that is draining by its own choice still has to tell its jobs of a request to drain.
            if not (is_new or (self._is_recycled and not is_recycled)):
                return
            self._phase, self._is_recycled = phase, is_recycled
        if phase is not ShutdownPhase.DRAINING and (consumers := self._consumers) is not None:
            consumers.announce_stop()
        if (loop := self._loop) is not None:
            with contextlib.suppress(RuntimeError):  # The loop is closed, so there is nothing left to stop.
                loop.call_soon_threadsafe(self._forward_stop)
        if is_new:
            self._notify_shutdown(phase)

    def log_stacks(self) -> None:
        """Log the stack of each running job. Call it on the worker's event loop, or in a signal handler there."""
        if self._stacks is None:
            LOG.warning("Running 0 jobs")
        else:
            self._stacks.log()

    def __enter__(self) -> Self:
        """Run the worker in a background thread until the block ends, then shut it down gracefully.

        If the worker crashes, its exception is logged at once and raised at the end of the block.
        """
        if self._thread is not None:
            raise already_running_error(self._name)
        check_monkey_patches()  # The thread's error would only be raised after the block, which may wait for a job.
        self._block.enter_context(self._announce())
        # Only the main thread receives Ctrl-C.
        self._thread = BackgroundThread(partial(self.run, ctrl_c_raises=False))
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        thread, self._thread = self._thread, None
        assert thread is not None
        self._block.close()
        if thread.is_alive():
            self.stop()
        thread.join()
        if thread.error is not None and exc_type is None:
            raise thread.error

    async def __aenter__(self) -> Self:
        """Run the worker in the background until the block ends, then shut it down gracefully.

        If the worker crashes, the block is cancelled and raises the worker's exception.
        """
        if self._background is not None:
            raise already_running_error(self._name)
        self._block.enter_context(self._announce())
        self._background = BackgroundRun(self.arun())
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        background, self._background = self._background, None
        assert background is not None
        self._block.close()
        if not background.task.done():
            self.stop()
        await background.join(block_raised=exc_type is not None)

    def _announce(self) -> contextlib.AbstractContextManager[None]:
        session = self._state.session
        return contextlib.nullcontext() if session.is_simulated else session.address.announce_worker()

    def _check_patches(self) -> None:
        check_monkey_patches(only_threads=self._allows_partial_patches)

    async def _open_resources(
        self, stack: contextlib.AsyncExitStack, queues: Iterable[str], *, ctrl_c_raises: bool
    ) -> WorkerResources:
        app, options = self._app, self._options
        # A task that uses `with app:` must not close the application.
        stack.enter_context(self._state.backend.sessions.keep_open())
        stack.enter_context(default_signals_in_forks())
        enable_loggers()
        middleware = self._state.middleware if self._raw_invoker is None else MiddlewareStack()
        await stack.enter_async_context(queue_records(middleware.cleanups()))
        started_at = SYSTEM_CLOCK.monotonic()
        process_hooks = ProcessHooks(middleware)
        await stack.enter_async_context(process_hooks)
        setup_s = SYSTEM_CLOCK.monotonic() - started_at + (self._supervision.import_s if self._supervision else 0)
        lifespan_resources = LifespanResources(self._declared_lifespans)
        # A hook or a lifespan may apply monkey patches, which would make the thread of the next lifespan hang.
        self._check_patches()
        if self._prefers_task_processes and not self._lifespan_queues.isdisjoint(queues):
            self._task_process_bytes = measure_own_size()  # A task process lacks the model of such a lifespan.
        await enter_lifespans(lifespan_resources, set(queues), stack, check=self._check_patches)
        finish_logging_setup()
        threads = ThreadPool(options.concurrency, "echomq-job", connections=process_hooks)
        stack.callback(threads.close)
        hook_threads = ThreadPool(options.concurrency, "echomq-hook")
        stack.callback(hook_threads.close)
        callback_threads = ThreadPool(options.concurrency, "echomq-callback")
        stack.callback(callback_threads.close)
        scaling = ScalingOptions() if self._supervision is None else self._supervision.scaling
        processes = ProcessPool(
            self._pool_size if self._siblings is None else self._siblings.task_process_limit(self._pool_size),
            app_target=locate_app(app) if self._supervision is None else self._supervision.app_target,
            fork_server=None if self._supervision is None else self._supervision.fork_server,
            on_directory_lost=None if self._supervision is None else self._supervision.on_directory_lost,
            job_table=None if self._supervision is None else self._supervision.table,
            code=None if self._supervision is None else self._supervision.code,
            environ=None if self._supervision is None else self._supervision.environ,
            setup_s=setup_s + lifespan_resources.shared_setup_s,
            max_jobs=options.max_jobs_per_child,
            options=scaling._replace(is_size_chosen=options.process_pool_size is not None),
        )
        stack.callback(processes.close)
        stack.push_async_callback(processes.stop_idle)
        self._pool = processes if self._use_subprocesses else None
        turns = None
        if self._raw_invoker is None and self._tasks_with_turns:
            stack.callback((turns := ThreadTurns(self._shared_caps)).close)
        is_main_thread = threading.current_thread() is threading.main_thread()  # No other thread receives Ctrl-C.
        return WorkerResources(
            resolver=self._raw_invoker or TaskResolver(app.registry, lifespan_resources),
            options=options,
            threads=threads,
            server_clock=self._state.session.server_clock,
            stats=self._stats,
            rng=self._rng,
            lifespan_resources=lifespan_resources,
            middleware=middleware,
            metrics=self._metrics,
            hook_threads=hook_threads,
            callback_threads=callback_threads,
            lifespans_s=lifespan_resources.shared_setup_s if self._supervision or self._lifespans is None else None,
            pooled_queues=frozenset(queues if self._prefers_task_processes else ()) - self._lifespan_queues,
            turns=turns,
            isolation=Isolation() if self._supervision is None else self._supervision.isolation,
            on_stuck=None if self._supervision is None else self._supervision.on_stuck,
            ends_process=self._ends_process,
            on_interrupt=self._handle_interrupt if ctrl_c_raises and is_main_thread else None,
        )

    @property
    def _pool_size(self) -> int:
        """The most task processes that this worker and its siblings may have together."""
        worker_processes = self._siblings.kept if self._siblings else 1
        return max_task_processes(self._options, concurrency=self.concurrency, worker_processes=worker_processes)

    @property
    def _tasks_with_turns(self) -> list[TaskDefinition]:
        """The exclusive tasks whose jobs may have to run in this process."""
        tasks = [task.definition for task in self._app.registry]
        return [task for task in tasks if task.is_exclusive and not (task.requires_process and self._use_subprocesses)]

    @property
    def _declared_lifespans(self) -> Sequence[Lifespan]:
        return self._state.lifespans if self._lifespans is None else self._lifespans

    @property
    def _lifespan_queues(self) -> set[str]:
        """The queues that a lifespan names. Their jobs need its resource, which only the worker process has."""
        declared = [lifespan for lifespan in self._declared_lifespans if isinstance(lifespan, DeclaredLifespan)]
        return {queue for lifespan in declared for queue in lifespan.queues}

    @property
    def _shared_caps(self) -> SharedCaps:
        caps: dict[frozenset[str], int] = {}
        for lifespan in self._declared_lifespans:
            if isinstance(lifespan, DeclaredLifespan) and (cap := lifespan.concurrency):
                queues = frozenset(lifespan.queues)
                caps[queues] = min(cap, caps.get(queues, cap))
        return caps

    async def _start_task_processes(self, resources: WorkerResources, weights: Mapping[str, int]) -> None:
        """Under `echomq worker`, start the first task process and wait for it to import the application."""
        if self._supervision is None or self._pool is None or self.is_stopping:
            return
        options, middleware = self._options, resources.middleware.origins(*TASK_PROCESS_HOOKS)
        defaults = RetryDefaults(options.max_attempts, options.retry_backoff)
        tasks = [task.definition for task in self._app.registry if task.definition.queue in weights]
        tasks = [task for task in tasks if task.name not in self._state.registry.possibly_unused]
        loads = [
            LoadRequest.for_task(task, defaults, middleware, resources.lifespans_s)
            for task in sorted(tasks, key=lambda task: not task.requires_process)
            if needs_task_process(task, is_pooled=task.queue in resources.pooled_queues)
        ]
        self._starting_pool = self._pool
        try:
            if loads:
                await self._pool.start(loads, expected_bytes=self._task_process_bytes)
            elif options.max_jobs_per_child:
                LOG.warning("--max-jobs-per-child has no effect, because no task runs in a task process")
        finally:
            self._starting_pool = None

    def _check_exclusive_tasks(self, resources: WorkerResources, weights: Mapping[str, int]) -> None:
        """Warn once, now or when it first matters, if the tasks that name no executor cannot fill the slots."""
        if resources.turns is None or (self._siblings is not None and self._siblings.number > 1):
            return
        queues = {task.queue for task in self._tasks_with_turns} & set(weights)
        queues = queues.difference(*self._shared_caps)  # A lifespan has chosen their concurrency.
        count, reason = self._siblings.kept if self._siblings else 1, "no task process can run them"
        if self._pool is None or not self._prefers_task_processes:
            reason = "this worker has no task processes for them"
        elif local := sorted(queues - resources.pooled_queues):
            reason = f"the lifespan of queue {local[0]} has no `concurrency`"
        elif self._pool.can_run_exclusive and queues and self._pool_size < self.concurrency:
            count, reason = self._pool_size, f"the worker has --process-pool-size {self._pool_size}"
        elif self._pool.can_run_exclusive:
            queues = set()
        if queues:
            warn_about_exclusive_tasks(count, self.concurrency, reason)
        else:
            resources.turns.on_first_alone = lambda: warn_about_exclusive_tasks(count, self.concurrency, reason)

    async def _join_fleet(
        self, stack: contextlib.AsyncExitStack, weights: Mapping[str, int], context: ServiceContext
    ) -> None:
        """Declare this worker's schedules and limits, and join the election of a leader for periodic cleanup."""
        app, session, lease_ms = self._app, self._state.session, self._options.lease_ms
        is_raw = self._raw_invoker is not None
        group = group_name(app, weights, self._options, is_raw=is_raw)
        count = len(consumed_keys(app, weights))  # Raises for too many shards, before anything is stored.
        self._leadership = leadership = Leadership(
            session, app.namespace, group, consumer_count=count, lease_ms=lease_ms
        )
        self._declarations = Declarations(
            app, weights, is_raw=is_raw, context=context, leadership=leadership, on_mismatch=self._handle_shard_mismatch
        )
        await stack.enter_async_context(self._declarations)
        await stack.enter_async_context(leadership)

    async def _start_services(
        self,
        stack: contextlib.AsyncExitStack,
        run: WorkerRun,
        resources: WorkerResources,
        weights: Mapping[str, int],
        context: ServiceContext,
    ) -> ConsumerSet:
        """Create the consumers, and start the background services, such as status reports and remote control."""
        app, session, supervision = self._app, self._state.session, self._supervision
        options = scale_poll_interval(app, weights, self._options)
        resources = structs.replace(resources, options=options)
        heartbeat = Heartbeat(options, self._stats, clock=self._clock, session=session)
        deadlocks = DeadlockDetector(
            app,
            concurrency=options.concurrency,
            caps=options.queue_concurrency,
            shared_caps=self._shared_caps,
            pool_size=self._pool_size,
            pool=self._pool,
            pooled_queues=resources.pooled_queues,
            turns=resources.turns,
            siblings=self._siblings,
            is_stopping=lambda: self.is_stopping and not self._is_recycled,
        )
        warn_about_caps(app, weights, options, resources.pooled_queues)
        self._check_exclusive_tasks(resources, weights)
        stack.callback(DEADLOCK_CHECK.reset, DEADLOCK_CHECK.set(deadlocks))  # The jobs inherit this context.
        budget = max((policy.budget_bytes or 0 for policy in state_of(app).retention.values()), default=None)
        retention = RetentionKeeper(session, create_retention(session.aio, app.namespace), budget, context)
        await stack.enter_async_context(retention.run())
        consumers = self._create_consumers(resources, weights, context, heartbeat, deadlocks, retention=retention)
        self._stacks = StackReader(consumers.running_jobs, self._pool)

        def set_capacity(concurrency: int, is_paused: bool) -> None:  # noqa: FBT001 - called by the event loop
            state = "paused" if is_paused else "fetching"
            LOG.info("An operator has changed this worker: %s, concurrency %d", state, concurrency)
            for pool in filter(None, (resources.threads, resources.hook_threads, resources.callback_threads)):
                pool.resize(concurrency)
            deadlocks.concurrency, deadlocks.pool_size = concurrency, self._pool_size
            if self._pool is not None and self._siblings is None:  # Siblings divide the processes with the slots.
                self._pool.resize(self._pool_size)
            consumers.set_capacity(concurrency, is_paused=is_paused or self._is_suspended)

        relays = await stack.enter_async_context(OutboxRelays(self._state.backend.create_relays(), self._rng))
        status = self._create_status_reporter(run, weights, consumers, relays)
        series = self._create_series_writers(consumers, weights)
        initial = status.control
        self._desired = initial.applied
        if initial.applied.paused or initial.applied.concurrency:
            set_capacity(self.concurrency, initial.applied.paused)
        keys, apply = app.ajobs(next(iter(weights))).keys, partial(self._apply_desired_state, set_capacity)
        control = RemoteControl(keys, session, status, self._stacks, initial=initial, apply=apply)
        heartbeat.while_blocked = control.serve_while_blocked
        trackers = [consumer.cancellations for consumer in consumers.consumers]
        # Operators' requests arrive through the pub/sub listener for cancellations.
        trackers[0].listeners.append(control)
        await stack.enter_async_context(CancellationListener(trackers, session))
        marks = MarkWriter(session, options, app.namespace, app.ainspector)
        await stack.enter_async_context(run_reporters([status, marks, *series]))
        await stack.enter_async_context(control)
        # Read the operators' requests before the first fetch. A sibling may already have confirmed a pause on behalf of
        # this process, or an operator may have paused this worker while it was listed as starting.
        if supervision is not None or run.was_listed_as_starting:
            await control.catch_up()
        if (keyring := app.registry.keyring).key_ids:
            written = f"key {keyring.key_ids[0]}" if keyring.encrypts else "no key"
            LOG.info("Encrypting with %s, and decrypting with %s", written, ", ".join(keyring.key_ids))
        return consumers

    def _apply_desired_state(self, set_capacity: Callable[[int, bool], None], state: DesiredState) -> None:
        """Carry out an operator's request. Thread-safe."""
        previous, self._desired = self._desired, state
        if self._supervision is not None:
            self._supervision.on_control(state)
        if (state.concurrency, state.paused) != (previous.concurrency, previous.paused) and self._loop is not None:
            self._loop.call_soon_threadsafe(set_capacity, self.concurrency, state.paused)
        if state.is_ending and (state.drain, state.stop) != (previous.drain, previous.stop):
            LOG.info("An operator has asked this worker to %s", "stop" if state.stop else "drain")
            self.shut_down(ShutdownPhase.GRACEFUL if state.stop else ShutdownPhase.DRAINING)

    def _create_consumers(
        self,
        resources: WorkerResources,
        weights: Mapping[str, int],
        context: ServiceContext,
        heartbeat: Heartbeat,
        deadlocks: DeadlockDetector,
        *,
        retention: RetentionKeeper,
    ) -> ConsumerSet:
        app, state, options, is_raw = self._app, self._state, resources.options, self._raw_invoker is not None
        keys = consumed_keys(app, weights)
        assert self._declarations is not None
        assert self._leadership is not None
        if options.record_metrics:
            self._metrics |= {queue: QueueMetrics(queue) for queue in weights if queue not in self._metrics}
        shared = SharedServices(
            session=state.session,
            clock=self._clock,
            heartbeat=heartbeat,
            leadership=self._leadership,
            history_of=lambda queue: create_history_writer(
                state.policy_of(queue),
                self._clock,
                app.registry.keyring,
                options.release,
                options.name,
                is_enabled=state.records_history,
            ),
            storage=retention.meter,
            wakeups=SharedWakeups(state.session, options.poll_interval_ms, len(keys)) if len(keys) > 1 else None,
            job_limit=self._job_limit,
        )
        table = None if self._supervision is None else self._supervision.table
        numbers = {each.base: number for number, each in enumerate(keys)}
        tasks = {} if is_raw else expected_tasks(app, weights)
        factory = ConsumerFactory(
            app, numbers, resources, shared, context, self._declarations, retention, deadlocks, self._pool, table, tasks
        )
        can_prefetch = not is_raw and self._job_limit is None  # `max_jobs` counts claims, not starts.
        prefetch = PrefetchLimit(options.max_prefetch if can_prefetch else 0, concurrency=options.concurrency)
        consumers = ConsumerSet(
            weights,
            factory.consume,
            heartbeat,
            concurrency=options.concurrency,
            caps=options.queue_concurrency,
            shared_caps=self._shared_caps,
            strict=self._strict_priority,
            prefetch=prefetch,
            compares_priorities=self._compares_priorities,
        )
        if self._siblings is not None:
            consumers.share_slots(self._siblings, self._options, threads=resources.threads, processes=self._pool)
        return consumers

    def _create_status_reporter(
        self,
        run: WorkerRun,
        weights: Mapping[str, int],
        consumers: ConsumerSet | None = None,
        relays: OutboxRelays | None = None,
    ) -> StatusReporter:
        """Without `consumers`, the reporter describes a worker that is starting."""
        app, options, is_raw = self._app, self._options, self._raw_invoker is not None
        status = StatusReporter(
            self._state.session,
            options,
            self._stats,
            run=run,
            queues=[app.ajobs(queue).keys for queue in weights],
            tasks=None if is_raw else [task.definition for task in app.registry],
            publishes_events=self._state.publishes_events,
            consumers=consumers,
            metrics=list(self._metrics.values()),
            keyring=app.registry.keyring,
            readiness_error=lambda: self._readiness_error or (None if consumers is None else consumers.write_error()),
            job_table=None if self._supervision is None else self._supervision.table,
            outbox=relays,
            forks=None if self._supervision is None else self._supervision.fork_server,
        )
        supervision = self._supervision
        status.control = ReportedControl(run.id, self._initial_state) if supervision is None else supervision.control
        return status

    def _create_series_writers(self, consumers: ConsumerSet, weights: Mapping[str, int]) -> list[SeriesWriter]:
        options, queues = self._options, [self._app.ajobs(queue).keys for queue in weights]
        recorded = queues if options.record_metrics else []
        return [
            SeriesWriter(
                self._state.session,
                options,
                keys,
                self._metrics[keys.queue],
                queue_count=len(queues),
                consumers=consumers,
            )
            for keys in recorded
        ]

    def _handle_shard_mismatch(self, error: ShardCountError) -> None:
        LOG.error("Shutting down: %s", error)
        self._error = self._error or error
        self.shut_down(ShutdownPhase.GRACEFUL)

    def _handle_interrupt(self, error: KeyboardInterrupt) -> None:
        """Shut down immediately, as if `stop` had been called twice. `run` re-raises the exception."""
        LOG.warning("Shutting down: a job raised KeyboardInterrupt")
        self._error = error
        self.shut_down(ShutdownPhase.IMMEDIATE)
        self._forward_stop()

    def _limit_flush(self) -> None:
        """Give log handlers `shutdown_timeout` from now to deliver queued records, unless their deadline is earlier."""
        period_ms = 0 if self._phase is ShutdownPhase.IMMEDIATE else self._options.shutdown_timeout_ms
        if period_ms is None and self._consumers is None:  # The jobs had no limit, but a log handler may hang for good.
            period_ms = _DEFAULT_OPTIONS.shutdown_timeout_ms
        if period_ms is not None:
            self._flush_deadline = min(self._flush_deadline, asyncio.get_running_loop().time() + period_ms / 1000)

    def _forward_stop(self) -> None:
        """Pass a requested shutdown on to the parts of the worker that exist so far. Runs on the event loop."""
        if self._phase is not None and self._phase >= ShutdownPhase.GRACEFUL:
            self._limit_flush()
        if self._starting_pool is not None:
            self._starting_pool.announce_shutdown()
        if self._consumers is None or self._declarations is None or self._leadership is None or self._phase is None:
            return
        self._declarations.stop()
        self._leadership.stop()
        period_ms = self._options.shutdown_timeout_ms
        if self._phase is ShutdownPhase.GRACEFUL and period_ms != 0 and self.running:
            LOG.info(
                "Shutting down: waiting %s for %s to finish. A second Ctrl-C skips the wait.",
                "without a time limit" if period_ms is None else f"up to {period_ms / 1000:g}s",
                pluralize(self.running, "job"),
            )
        self._consumers.stop(self._phase, is_requested=not self._is_recycled)

    def _recycle(self) -> None:
        """Drain without setting `Context.stopping`, because the running jobs may be the reason."""
        self._enter_phase(ShutdownPhase.DRAINING, is_recycled=True)

    def _notify_shutdown(self, phase: ShutdownPhase) -> None:
        for callback in self._shutdown_callbacks:
            callback(phase)


class ManagedWorker(Worker):
    """A worker with extra controls for its owner: `echomq worker` or an integration, such as the one for Celery.

    The owner may restart or replace the worker, and has to respect what an operator has asked of the worker.
    """

    def recycle(self) -> None:
        """Let the running jobs finish undisturbed, and then stop, so that the owner can replace the worker."""
        self._recycle()

    @property
    def is_stopped_by_operator(self) -> bool:
        """Whether an operator has drained or stopped the worker's latest run."""
        return self._desired.is_ending

    def set_suspended(self, *, is_suspended: bool) -> None:
        """Stop or resume claiming, without ending an operator's pause. Call this on the loop of a running worker."""
        if self._consumers is not None and is_suspended != self._is_suspended:
            self._is_suspended = is_suspended
            self._consumers.set_capacity(self.concurrency, is_paused=is_suspended or self._desired.paused)

    def compare_priorities(self) -> None:
        """Serve the queue whose next job has the highest priority first. Call this before the worker runs."""
        self._compares_priorities = True

    def allow_partial_patches(self) -> None:
        """Accept monkey patches that leave threads alone. The jobs must use neither threads nor forks."""
        self._allows_partial_patches = True

    def set_readiness_error(self, error: str | None) -> None:
        """Have the worker report why it cannot work and what to do, in full sentences. None withdraws the error."""
        self._readiness_error = error

    def inherit_pause(self, previous: Worker) -> None:
        """Start paused if an operator has paused the worker that this one replaces."""
        self._desired = self._initial_state = DesiredState(paused=previous._desired.paused)  # noqa: SLF001 - of the base class


def run_until_signal(worker: Worker, *, signals: Sequence[signal.Signals] = STOP_SIGNALS) -> ShutdownReport:
    """Run a worker until the process receives a signal. Must be called from the main thread.

    A signal shuts the worker down gracefully, however often it arrives. Only a second Ctrl-C skips the wait. SIGUSR1
    logs the stack of each running job, unless it already has a handler. The previous signal handlers are restored
    afterwards. Exceptions from `Worker.run` propagate.

    Args:
        worker: The worker to run.
        signals: The signals that stop it. Defaults to SIGTERM, SIGINT, SIGHUP and SIGQUIT. On Windows, SIGBREAK
            replaces the last two.

    Returns:
        The worker's shutdown report.
    """
    return run_coroutine(arun_until_signal(worker, signals=signals), "run_until_signal")


async def arun_until_signal(worker: Worker, *, signals: Sequence[signal.Signals] = STOP_SIGNALS) -> ShutdownReport:
    """Asynchronous version of `run_until_signal`."""
    loop, interrupts = asyncio.get_running_loop(), InterruptCounter()

    def stop(signum: int) -> None:
        PROGRAMS.record_signal()
        PROGRAMS.record_stop()
        worker.shut_down(ShutdownPhase.IMMEDIATE if interrupts.record(signum) > 1 else ShutdownPhase.GRACEFUL)

    handlers: dict[int, Callable[[], None]] = {signum: partial(stop, signum) for signum in respect_nohup(signals)}
    for signum in select_unhandled(find_signals("SIGUSR1")):
        handlers.setdefault(signum, worker.log_stacks)
    with handle_signals_on_loop(loop, handlers):
        async with PROGRAMS.watch():
            return await worker.arun(ctrl_c_raises=signal.SIGINT not in signals)


def _warn_about_inherited_context() -> None:
    if getattr(sys.flags, "thread_inherit_context", False):  # The default of free-threaded Python.
        LOG.warning(
            "Threads inherit context variables in this interpreter, so work in a shared thread pool can be attributed"
            " to another running job or step. Set PYTHON_THREAD_INHERIT_CONTEXT=0."
        )


def _check_tasks(app: EchoMQ, *, checks_imports: bool) -> None:
    if IS_TASK_PROCESS.is_set():
        raise RuntimeError(
            "Cannot start a worker in a task process. These subprocesses import the main script,"
            ' so start the worker under `if __name__ == "__main__":`.'
        )
    state_of(app).registry.check()
    state_of(app).periodic_registry.check()
    if checks_imports:
        check_process_tasks(app.registry)
