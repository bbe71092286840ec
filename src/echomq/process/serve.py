"""One worker in this process, from its application to its report."""

import os
import signal
from collections.abc import Callable, Coroutine
from dataclasses import replace
from types import FrameType
from typing import Any, Final

from echomq.errors import InvalidOptionError
from echomq.process.beside import (
    BURST_BEAT_MS,
    end_with,
    enforce_memory_limit,
    run_monitors,
    stop_when_idle,
    tells_files,
)
from echomq.process.checkup import Checkup
from echomq.process.deadline import ForceExitTimer
from echomq.process.ending import ExitReason
from echomq.process.ends import WorkerExitCode
from echomq.process.farewell import ExitReport
from echomq.process.find_app import check_queues, load_app
from echomq.process.loop import run_in_loop
from echomq.process.plan import RuntimeConfig
from echomq.process.tether import ControlChannel, WorkerReady
from echomq.process.timely import TimelyWorker
from echomq.worker import Worker
from echomq.worker.memory import rss_bytes

__all__ = ["serve"]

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
        options = replace(options, beat_ms=max(1, BURST_BEAT_MS // len(queues)))  # it waits so long for each of them
    worker = TimelyWorker(app, queues, deadline, strict_priority=plan.strict, max_jobs=plan.jobs_max, options=options)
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
