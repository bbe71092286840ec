"""Where a worker process begins: as the one that runs tasks, or as the supervisor of those.

One worker in this process, from its application to its report.

The event loop of a worker process, which ends without waiting for what does not end.

The lifespans of an application, whose failures are told as theirs and not as ours: they are the user's code.

The worker of a process, which ends in time, for whatever reason it stops.
"""

import asyncio
import contextlib
import os
import signal
import traceback
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from types import FrameType, TracebackType
from typing import Any, Final, TextIO, TypeVar

from echomq.app import Lifespan
from echomq.errors import InvalidAppError, InvalidOptionError, LifespanError
from echomq.worker import Worker
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.control import ControlChannel, Files, Parting, WorkerReady
from echomq.worker.runtime.exit import ExitReason, ExitReport, ForceExitTimer, WorkerExitCode, format_exit_report
from echomq.worker.runtime.health import Checkup
from echomq.worker.runtime.loader import check_queues, load_app
from echomq.worker.runtime.log_config import LOG, LogFormat, configure_logging
from echomq.worker.runtime.monitors import (
    BURST_BEAT_MS,
    end_with,
    enforce_memory_limit,
    run_monitors,
    stop_when_idle,
    tells_files,
)
from echomq.worker.runtime.reload import files_of_failure
from echomq.worker.runtime.supervisor import supervise
from echomq.worker.shutdown import ShutdownPhase
from echomq.worker.stats import rss_bytes

__all__ = ["run_in_loop", "serve", "start", "telling"]


T = TypeVar("T")

_REST_S: Final = 1.0
"""How long coroutines that nobody waits for get to end when they are cancelled."""


def run_in_loop(main: Coroutine[Any, Any, T]) -> tuple[T, list[str]]:
    """Run a coroutine as `asyncio.run` does, in the fastest loop there is, but wait for nothing that is stuck.

    Returns what it returns, and the names of what goes on in the loop though it was cancelled. Threads of the loop's
    own pool may go on as well. Raises what the coroutine raises, and an exit that a task beside it raises.
    """
    loop = _new_loop()()
    pool = ThreadPoolExecutor(thread_name_prefix="asyncio")
    loop.set_default_executor(pool)
    running = loop.create_task(main)
    left: list[str] = []
    try:
        value = loop.run_until_complete(running)
    finally:
        left += loop.run_until_complete(_end_rest(running))
        pool.shutdown(wait=False, cancel_futures=True)
        if not left:
            loop.close()
    return value, left


async def _end_rest(main: asyncio.Task[Any]) -> list[str]:
    """Cancel whatever runs in this loop: first the coroutine itself, which ends in order with all that it stands on."""
    if not main.done():
        main.cancel()
        await asyncio.wait({main})
    rest = asyncio.all_tasks() - {asyncio.current_task()}
    for task in rest:
        task.cancel()
    generators = asyncio.ensure_future(_generators_closed())
    _, late = await asyncio.wait({*rest, generators}, timeout=_REST_S)
    return [f"the coroutine {getattr(task.get_coro(), '__qualname__', task.get_name())}" for task in late]


async def _generators_closed() -> None:
    await asyncio.get_running_loop().shutdown_asyncgens()


def _new_loop() -> Callable[[], asyncio.AbstractEventLoop]:
    if find_spec("uvloop") is None:
        return asyncio.new_event_loop
    new: Callable[[], asyncio.AbstractEventLoop] = import_module("uvloop").new_event_loop
    return new


_MACHINERY: Final = (__file__, contextlib.__file__)


def telling(lifespan: Lifespan) -> Lifespan:
    """Return a lifespan that does the same, but raises `LifespanError` for what it raises, and logs the traceback.

    What is raised within it, and only passes, stays as it is; so does what is no `Exception`.
    """
    return lambda: _Telling(lifespan)


class _Telling(contextlib.AbstractAsyncContextManager[object]):
    def __init__(self, lifespan: Lifespan) -> None:
        self._lifespan = lifespan
        self._name = getattr(lifespan, "__name__", type(lifespan).__name__)

    async def __aenter__(self) -> object:
        try:
            self._entered = self._lifespan()
            return await self._entered.__aenter__()
        except Exception as error:
            raise self._told(error) from error

    async def __aexit__(
        self, kind: type[BaseException] | None, passing: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            return await self._entered.__aexit__(kind, passing, trace)
        except Exception as error:
            if error is passing:
                raise
            raise self._told(error) from error

    def _told(self, error: Exception) -> LifespanError:
        trace = error.__traceback__
        while trace is not None and trace.tb_next is not None and trace.tb_frame.f_code.co_filename in _MACHINERY:
            trace = trace.tb_next
        LOG.error("the application's lifespan %s failed", self._name, exc_info=(type(error), error, trace))
        (at,) = traceback.extract_tb(trace, limit=1)
        return LifespanError(self._name, f"{at.filename}:{at.lineno}", error)


_LAST_S: Final = 10.0
"""What is granted after grace and cancelling, for the last endings; and after these, to tear down all else."""


def _force_exit_after_shutdown(worker: Worker, timer: ForceExitTimer) -> None:
    """Limit how long each phase of the worker's shutdown may take."""

    def arm(phase: ShutdownPhase) -> None:
        if phase is ShutdownPhase.IMMEDIATE:
            timer.is_hurried = True
        grace_ms = worker.options.shutdown_timeout_ms if phase is ShutdownPhase.GRACEFUL else 0
        timer.within((grace_ms + worker.options.cancel_timeout_ms) / 1000 + _LAST_S)

    worker.add_shutdown_callback(arm)


_NAMED_MAX: Final = 10


def serve(
    plan: RuntimeConfig,
    tell: Callable[[ExitReport], None],
    deadline: ForceExitTimer,
    tether: ControlChannel | None = None,
) -> WorkerExitCode:
    """Run the worker of a plan until a signal comes, tell its report, and return how the process is to end.

    Called in the main thread, once in a process. The first signal stops it gracefully, the second at once; signals
    that come before it has begun end it as it begins, and those that come afterwards change nothing. When it does not
    end by the `deadline`, or when functions or coroutines of it are known to go on, it tells its report and ends the
    process by force. `tether` is the link to its supervisor. Raises `InvalidAppError`, `InvalidOptionError`, `LifespanError`,
    what connecting can raise, and what made the worker crash.
    """
    deadline.start()
    app = load_app(plan.app)
    queues = dict.fromkeys(sorted(app.registry.queues), 1) if plan.queues is None else plan.queues
    check_queues(app, queues)
    _check_memory(plan)
    options = replace(plan.options, max_process_memory_bytes=plan.max_memory_bytes)
    if plan.burst:
        options = replace(options, poll_interval=2 * BURST_BEAT_MS / 1000 / len(queues))
    worker = Worker(
        app,
        queues,
        strict_priority=plan.strict,
        max_jobs=plan.jobs_max,
        options=options,
        lifespans=[telling(lifespan) for lifespan in app.lifespans],
    )
    _force_exit_after_shutdown(worker, deadline)
    ending = ExitReason(worker)
    deadline.last_words = parting = _Parting(worker, ending, tell)
    _stops_at_signals(worker)

    async def run() -> None:
        checkup = Checkup(app, worker, stall_ms=plan.stall_ms(len(queues)))
        async with app, run_monitors(ending, _companions(plan, worker, ending, checkup, tether)), checkup.told(plan):
            if tether is not None:
                end_with(tether, ending, checkup.pulse, lambda: deadline.within(plan.kill_timeout))
                tether.tell(WorkerReady())
            await worker.run(ctrl_c_raises=False)
        if worker.reached_max_jobs and ending.code is WorkerExitCode.OK:
            ending.message, ending.code = f"it has run {plan.jobs_max} jobs", WorkerExitCode.LIMIT_REACHED

    _, left = run_in_loop(run())
    parting()
    left += [f"the function of job {job}" for job in worker.current_report().still_running]
    if left:
        deadline.end(", ".join(left[:_NAMED_MAX]))
    return ending.code if parting.farewell.is_complete else WorkerExitCode.FAILED


def _stops_at_signals(worker: Worker) -> None:
    """Have signals stop a worker. These handlers run while the event loop stands still, too; those of a loop do not."""
    pid = os.getpid()

    def told(number: int, _frame: FrameType | None) -> None:
        if os.getpid() == pid:
            worker.stop()
        else:  # a fork that a task has made: it ends as any program does
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, told)


def _companions(
    plan: RuntimeConfig, worker: Worker, ending: ExitReason, checkup: Checkup, tether: ControlChannel | None
) -> list[Coroutine[Any, Any, None]]:
    companions = [checkup.look_again_and_again()]
    if plan.reload and tether is not None:
        companions.append(tells_files(tether))
    if plan.max_memory_bytes is not None:
        companions.append(enforce_memory_limit(plan.max_memory_bytes, ending))
    if plan.burst:
        companions.append(stop_when_idle(worker, ending, stall_ms=checkup.stall_ms))
    return companions


def _check_memory(plan: RuntimeConfig) -> None:
    most = plan.max_memory_bytes
    if most is not None and (used := rss_bytes()) > most:
        raise InvalidOptionError("max_memory", most, f"more than the {used} bytes that the process uses before any job")


class _Parting:
    """Tells the report when it is called, in whatever thread; the first time only, though that may not have ended."""

    def __init__(self, worker: Worker, ending: ExitReason, tell: Callable[[ExitReport], None]) -> None:
        self._worker = worker
        self._ending = ending
        self._tell = tell
        self._is_told = False

    @property
    def farewell(self) -> ExitReport:
        """The report as it stands."""
        return ExitReport.of(self._ending.message, self._worker.current_report(), self._worker.stats)

    def __call__(self) -> None:
        if not self._is_told:
            self._is_told = True
            self._tell(self.farewell)


def start(plan: RuntimeConfig, out: TextIO | None, deadline: ForceExitTimer) -> WorkerExitCode:
    """Do what a plan says, until the end, and write the report to `out`. Raises as `serve.serve` does.

    A process that runs tasks starts its `deadline`.

    The first process of a container (PID 1) supervises always: nobody else reaps there what ends without a parent.
    """
    _fill_standard_descriptors()
    tether = ControlChannel.of_environment()
    supervises = tether is None and (plan.processes > 1 or plan.reload or os.getpid() == 1)
    configure_logging(
        plan.log_format, plan.log_level, done=plan.log_completed, with_pid=supervises or tether is not None
    )

    def tell(farewell: ExitReport) -> None:
        lines = format_exit_report(farewell, is_json=plan.log_format is LogFormat.JSON)
        if (why := _unwritten(lines, out)) is not None:  # whoever read it has gone: that ends no process
            LOG.warning("the report could not be written (%s): %s", why, " ".join(lines))

    if supervises:
        return supervise(plan, tell)
    if tether is None:
        return serve(plan, tell, deadline)
    try:
        return serve(replace(plan, health_port=None), lambda farewell: tether.tell(Parting(farewell)), deadline, tether)
    except (InvalidAppError, LifespanError) as error:
        if plan.reload:
            tether.tell(Files(files_of_failure(error)))
        raise


def _unwritten(lines: Sequence[str], out: TextIO | None) -> str | None:
    """Write the lines. Returns why that could not be, None when it was."""
    if out is None:
        return "standard output is closed"
    try:
        print("\n".join(lines), file=out, flush=True)
    except (OSError, ValueError) as error:
        return str(error)
    return None


def _fill_standard_descriptors() -> None:
    """Open the null device where a standard stream was closed: else a link gets its number, and is taken for it."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)  # takes the lowest number that is free
