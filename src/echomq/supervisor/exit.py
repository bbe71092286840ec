"""How a worker process exits: the reason, the final report, and the timer that forces an exit if shutdown hangs."""

import contextlib
import logging
import os
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields
from enum import Enum, IntEnum
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Final, NoReturn, Self

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.frame_tracer import stack_of
from echomq._utils.interrupts import wait_for_commits
from echomq._utils.text import pluralize
from echomq.engine.worker.log_delivery import flush_before_exit
from echomq.engine.worker.shutdown import ShutdownPhase, ShutdownReport
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import ValidationError
from echomq.supervisor.config import RuntimeConfig
from echomq.supervisor.log_config import LOG

if TYPE_CHECKING:  # The supervisor imports this module, but runs no jobs.
    from echomq.supervisor.worker import CommandLineWorker
    from echomq.wiring.worker import Worker


REASON_SIGNAL: Final = "signal received"
REASON_IDLE: Final = "no jobs left"
REASON_OPERATOR: Final = "requested by an operator"
REASON_STUCK: Final = "a job is stuck"

# How long non-daemon threads and atexit hooks may take after a graceful and after an immediate shutdown.
_INTERPRETER_TIMEOUT_S: Final = 10.0
_IMMEDIATE_INTERPRETER_TIMEOUT_S: Final = 2.0
_CLEANUP_TIMEOUT_S: Final = 12.0  # For closing lifespans and pools, unless an earlier deadline applies.
_FLUSH_TIMEOUT_S: Final = 2.0  # Writing blocks if nothing reads the other end of the pipe.
_COMMIT_TIMEOUT_S: Final = 1.0  # The supervisor kills a process that has a stuck job after two seconds of silence.
_OVERDUE_COMMIT_TIMEOUT_S: Final = 0.5  # The supervisor kills an overdue process after one more second.
_MAX_LISTED_NAMES: Final = 10
_MAX_STACK_FRAMES: Final = 12


class WorkerExitCode(IntEnum):
    """The exit codes of a worker process. The supervisor uses the first three, which match the CLI's."""

    OK = 0
    FAILED = 1  # Crashed, was forced to exit, or could not acknowledge all jobs.
    USAGE = 2  # Invalid arguments or application.
    LIMIT_REACHED = 6  # Reached a job or memory limit, or has a stuck job, and is to be replaced.


class LeftReason(Enum):
    """Why `--burst` leaves a job. The exit line has the value, and its JSON form has the name in lower case."""

    PAUSED = "paused"
    LIMITED = "with a long wait for a limit"
    BEHIND_DEAD_JOB = "behind a dead job"
    BEHIND_JOB = "behind a waiting job"
    SCHEDULED = "scheduled for later"
    RETRYING = "waiting for a retry"
    SLEEPING = "sleeping"
    AWAITING_SIGNAL = "awaiting a signal"
    AWAITING_CHILDREN = "awaiting other jobs"
    UNKNOWN_TASK = "of an unknown task"
    ACTIVE = "leased to a worker"
    STALLED = "not starting for another reason"


class ExitReason:
    """Records the first reason for stopping a worker, and the matching exit code."""

    def __init__(self, worker: "CommandLineWorker") -> None:
        self._worker = worker
        self.message = REASON_SIGNAL
        self.code = WorkerExitCode.OK
        self._left: dict[str, int] | None = None
        self._counted_at = 0.0
        worker.add_shutdown_callback(self._on_shutdown)

    def record(self, message: str, code: WorkerExitCode) -> None:
        """Set the reason for a shutdown that the supervisor will start, unless one is already in progress."""
        if not self._worker.is_stopping:
            self.message, self.code = message, code

    def request_stop(self, message: str, code: WorkerExitCode = WorkerExitCode.OK) -> None:
        """Start a shutdown, unless one is already in progress. At a limit, the running jobs get no deadline."""
        if not self._worker.is_stopping:
            self.message, self.code = message, code
            is_recycled = code is WorkerExitCode.LIMIT_REACHED
            self._worker.shut_down(ShutdownPhase.DRAINING if is_recycled else ShutdownPhase.GRACEFUL)

    def finish_burst(self, left: Mapping[LeftReason, int], *, counted_at: float) -> None:
        """Start a shutdown whose reason lists the jobs that are left, unless one is already in progress."""
        if self._worker.is_stopping:
            return
        counts = {why: left[why] for why in LeftReason if left.get(why)}
        self._left, self._counted_at = {why.name.lower(): count for why, count in counts.items()}, counted_at
        details = ", ".join(f"{count:,} {why.value}" for why, count in counts.items())
        self.request_stop(f"{pluralize(sum(counts.values()), 'job')} left: {details}" if counts else REASON_IDLE)

    def build_report(self) -> "ExitReport":
        """Return the worker's report as it would be if the process exited now."""
        report = ExitReport.from_shutdown(self.message, self._worker.current_report(), self._worker.stats)
        return msgspec.structs.replace(report, left=self._left, counted_at=self._counted_at)

    def _on_shutdown(self, phase: ShutdownPhase) -> None:
        if self._worker.is_stopped_by_operator:
            self.message = REASON_OPERATOR
        elif phase is ShutdownPhase.DRAINING and self._worker.reached_max_jobs and self.code is WorkerExitCode.OK:
            self.message, self.code = "job limit reached", WorkerExitCode.LIMIT_REACHED


class ExitReport(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The summary that a process prints on exit. The supervisor adds up the reports of its children.

    Attributes:
        reason: Why the process stopped.
        jobs: The ids of the jobs that were active at shutdown, by `ShutdownReport` category.
        counts: The `WorkerStats` counters.
        killed: The pids of processes that exited without a report.
        left: The numbers of jobs that a finished burst leaves, by `LeftReason`. None after any other stop.
        counted_at: When they were counted, on the monotonic clock. Not printed.
    """

    reason: str = ""
    jobs: dict[str, list[str]] = {}
    counts: dict[str, int] = {}
    killed: list[int] = []
    left: dict[str, int] | None = None
    counted_at: float = 0.0

    @classmethod
    def from_shutdown(cls, reason: str, report: ShutdownReport, stats: WorkerStats) -> Self:
        """Create the report of a single worker."""
        jobs = {field.name: [str(job_id) for job_id in getattr(report, field.name)] for field in fields(report)}
        return cls(reason=reason, jobs=jobs, counts=asdict(stats))

    def __add__(self, other: "ExitReport") -> "ExitReport":
        latest = other if other.counted_at > self.counted_at else self  # All processes count the same queues.
        return ExitReport(
            reason=latest.reason or other.reason,
            left=latest.left,
            counted_at=latest.counted_at,
            jobs={name: self.jobs.get(name, []) + other.jobs.get(name, []) for name in self.jobs | other.jobs},
            counts={name: self.counts.get(name, 0) + other.counts.get(name, 0) for name in self.counts | other.counts},
            killed=self.killed + other.killed,
        )

    def with_released(self, job_ids: Sequence[str]) -> Self:
        """Return a copy that includes the jobs that the supervisor released after the process had exited."""
        released = self.jobs.get("released", [])
        abandoned = [job_id for job_id in self.jobs.get("abandoned", []) if job_id not in job_ids]
        jobs = {"abandoned": abandoned, "released": list(dict.fromkeys([*released, *job_ids]))}
        return msgspec.structs.replace(self, jobs=self.jobs | jobs)

    @property
    def is_clean(self) -> bool:
        """Whether every job was acknowledged and every handler has stopped."""
        return not (self.jobs.get("abandoned") or self.jobs.get("still_running") or self.killed)


def format_exit_report(report: ExitReport, *, json: bool) -> list[str]:
    """Format a report as one line of JSON, or as a summary line followed by job ids."""
    if json:
        printed = msgspec.structs.asdict(report)
        del printed["counted_at"]
        return [msgspec.json.encode({"event": "stopped", **printed}).decode()]
    counts = Counter(report.counts)
    counts["dead"] += counts["reaped_dead"]
    totals = ", ".join(f"{counts[name]:,} {name}" for name in ("completed", "retried", "dead"))
    if cancelled := counts["cancelled"]:
        totals += f", {cancelled:,} cancelled"
    lines = [f"Worker stopped ({report.reason}): {totals}"]
    lines += [f"  {name.replace('_', ' ')} at shutdown: {' '.join(ids)}" for name, ids in report.jobs.items() if ids]
    if report.killed:
        pids = " ".join(map(str, report.killed))
        lines.append(f"  processes that exited without a report: {pids}")
    return lines


def report_fatal_error(error: Exception) -> WorkerExitCode:
    """Print an expected error without a traceback, like the other commands, and return the exit code for it."""
    print(f"echomq: {error}", file=sys.stderr, flush=True)
    return WorkerExitCode.USAGE if isinstance(error, ValidationError) else WorkerExitCode.FAILED


class ForceExitTimer:
    """Terminates the process with `os._exit` if shutdown takes too long.

    Python would otherwise wait forever for a coroutine that ignores cancellation, a blocked event loop, a hanging
    lifespan, a non-daemon thread or an atexit hook. The timer runs in its own thread, so none of these affect it.

    Attributes:
        on_timeout: Called in another thread just before a forced exit. It is allowed to hang.
    """

    def __init__(self) -> None:
        self.on_timeout: Callable[[], None] = lambda: None
        self._deadlines: SimpleQueue[float] = SimpleQueue()  # `put` is reentrant, so signal handlers can use it.
        self._code: int = WorkerExitCode.FAILED
        self._is_immediate = self._is_exiting = False
        self._timed_out = threading.Event()
        self._reporter = threading.Thread(target=self._report_timeout, name="echomq-exit-report", daemon=True)

    def start(self) -> None:
        """Start the timer thread. Deadlines have no effect until then."""
        self._reporter.start()  # Started in advance, because Python 3.12 cannot start threads during shutdown.
        threading.Thread(target=self._run, name="echomq-force-exit", daemon=True).start()

    def exit_within(self, seconds: float) -> None:
        """Set a deadline. The earliest one wins. Safe to call from any thread or from a signal handler."""
        self._deadlines.put(SYSTEM_CLOCK.monotonic() + seconds)

    def limit_worker_shutdown(self, worker: "Worker", config: RuntimeConfig) -> None:
        """Set a deadline whenever the worker enters a shutdown phase that has one."""

        def on_phase(phase: ShutdownPhase) -> None:
            if phase is ShutdownPhase.IMMEDIATE:
                self._is_immediate = True
                if self._is_exiting:
                    self.exit_within(_IMMEDIATE_INTERPRETER_TIMEOUT_S)
            if phase is ShutdownPhase.CLEANUP:
                self.exit_within(_CLEANUP_TIMEOUT_S)
            elif phase is not ShutdownPhase.DRAINING:
                self.exit_within(config.exit_timeout(phase))

        worker.add_shutdown_callback(on_phase)

    def limit_interpreter_shutdown(self, code: int) -> None:
        """Set a deadline for threads and atexit hooks. A forced exit uses `code`, or `FAILED` if that is 0."""
        self._code = code or WorkerExitCode.FAILED
        self._is_exiting = True
        self.exit_within(_IMMEDIATE_INTERPRETER_TIMEOUT_S if self._is_immediate else _INTERPRETER_TIMEOUT_S)

    def exit_now(self, blockers: Sequence[str]) -> NoReturn:
        """Exit without waiting, because `blockers` are already known to prevent a normal exit."""
        self.exit_within(_COMMIT_TIMEOUT_S + _FLUSH_TIMEOUT_S)
        _finish_commits(_COMMIT_TIMEOUT_S)
        LOG.error(
            "Forcing exit without running atexit hooks. Still running: %s", ", ".join(blockers[:_MAX_LISTED_NAMES])
        )
        _flush_output()
        os._exit(self._code)

    def _run(self) -> None:
        deadline = self._deadlines.get()
        with contextlib.suppress(Empty):
            while True:
                deadline = min(deadline, self._deadlines.get(timeout=max(0.0, deadline - SYSTEM_CLOCK.monotonic())))
        self._timed_out.set()
        self._reporter.join(_FLUSH_TIMEOUT_S)
        os._exit(self._code)

    def _report_timeout(self) -> None:
        self._timed_out.wait()
        try:
            LOG.error("Forcing exit because shutdown timed out. %s", _describe_threads())
            self.on_timeout()
            _finish_commits(_OVERDUE_COMMIT_TIMEOUT_S)
        finally:
            _flush_output()


def _finish_commits(timeout_s: float) -> None:
    if not wait_for_commits(timeout_s):
        LOG.error("Exiting during a database commit. Without the outbox, the jobs that were enqueued in it may be lost")


def _describe_threads() -> str:
    main_thread = threading.main_thread()
    names = sorted(thread.name for thread in threading.enumerate() if not thread.daemon and thread is not main_thread)
    frame = next(iter(stack_of(main_thread.ident or 0)), None)
    stack = "unavailable" if frame is None else "".join(traceback.format_stack(frame, limit=_MAX_STACK_FRAMES))
    return f"Non-daemon threads: {', '.join(names[:_MAX_LISTED_NAMES]) or 'none'}. Main thread stack:\n{stack.rstrip()}"


def _flush_output() -> None:
    if sys.stdout is not None:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
    flush_before_exit()
    logging.shutdown()
