"""Start worker processes, forward signals to them, and replace them when they exit, get stuck or the code changes.

The supervisor never imports the application, so no task can block it.

A credentials callback is user code too, so worker processes call it and send the result over the control channel.
"""

import asyncio
import contextlib
import logging
import os
import signal
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec

from echomq._utils.aio import run_in_thread, wait_event, wait_for_any
from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_RANDOM
from echomq.connector.credentials import Credentials
from echomq.errors import ValidationError
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.worker.consumer import MAX_PENDING_ACKS
from echomq.worker.execution.ipc import encode_frame, read_frame
from echomq.worker.fetch.slots import MAX_WORKER_SHARDS
from echomq.worker.job_table import JobTable, TableField
from echomq.worker.runtime import process
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.control import (
    CredentialsUpdate,
    Handover,
    HealthRequest,
    SupervisorMessage,
    TimedOutJob,
    WorkerMessage,
    WorkerReady,
)
from echomq.worker.runtime.exit import REASON_IDLE, REASON_SIGNAL, ExitReport, WorkerExitCode
from echomq.worker.runtime.health import HealthReport, serve_health
from echomq.worker.runtime.log_config import LOG
from echomq.worker.runtime.metrics import MetricsRenderer, serve_metrics
from echomq.worker.runtime.metrics_report import ExitCause, MetricsAggregator, MetricsReport
from echomq.worker.runtime.watchdog import Watchdog, is_suspended
from echomq.worker.subprocesses import STOP_SIGNALS, ChildInterpreter, describe_exit

__all__ = ["Supervisor"]


_INITIAL_RESTART_DELAY_MS: Final = 1_000
_MAX_RESTART_DELAY_MS: Final = 30_000
_HEALTHY_UPTIME_S: Final = 60.0  # A crash after this much uptime resets the backoff.
_HEALTH_TIMEOUT_S: Final = 2.0
_MAX_PENDING_HEALTH_REQUESTS: Final = 16
_MAX_REAPED_PER_SIGNAL: Final = 1_000
_POLL_INTERVAL_S: Final = 0.1
_HANDOVER_TIMEOUT_S: Final = 60.0  # If no process fails them in this time, timed-out jobs are left to lease expiry.
_DECODER: Final = msgspec.msgpack.Decoder(WorkerMessage)


class Supervisor:
    """Keeps `config.processes` worker processes running.

    Args:
        config: The settings.
        on_report: Receives the report of each process that is replaced, and finally the combined report.
        render_metrics: Formats the metrics of all processes. Required for `config.metrics_port`.

    Raises:
        ValidationError: `--reload` is set but watchfiles is not installed.
    """

    def __init__(
        self,
        config: RuntimeConfig,
        on_report: Callable[[ExitReport], None],
        render_metrics: MetricsRenderer | None = None,
    ) -> None:
        if config.reload and find_spec("watchfiles") is None:
            raise ValidationError('--reload requires the "reload" extra. Install it with: pip install watchfiles')
        self._config = config
        self._on_report = on_report
        self._render_metrics = render_metrics
        self._metrics = MetricsAggregator()
        self._children: set[_ChildProcess] = set()
        self._timed_out: dict[TimedOutJob, _ChildProcess | None] = {}  # With the process that was asked to fail each.
        self._stopping = asyncio.Event()
        self._wakeup = asyncio.Event()  # Cuts restart delays short. Replaced after every code change.
        self._reason = REASON_IDLE
        self._exit_code = WorkerExitCode.OK
        self._total = ExitReport()
        self._has_started = False
        # Bytecode caches use one-second timestamps, so they could hide a quick edit.
        self._environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": "1"} if config.reload else os.environ

    async def run(self) -> WorkerExitCode:
        """Run until all processes have exited for good. Call this once, from the main thread."""
        config, loop = self._config, asyncio.get_running_loop()
        for signum in STOP_SIGNALS:
            loop.add_signal_handler(signum, self._stop, REASON_SIGNAL)
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        watcher = asyncio.create_task(self._reload_on_change()) if config.reload else None
        try:
            async with (
                serve_health(self._get_health, config.health_host, config.health_port),
                serve_metrics(self._get_metrics, config.metrics_host, config.metrics_port, flag="--metrics-port"),
            ):
                await asyncio.gather(*(self._keep_running(number) for number in range(1, config.processes + 1)))
        finally:
            self._stopping.set()
            if watcher is not None:
                await watcher
            for signum in STOP_SIGNALS:
                loop.remove_signal_handler(signum)
                signal.signal(signum, signal.SIG_IGN)  # A late signal must not change the exit code.
        if self._has_started:
            self._on_report(msgspec.structs.replace(self._total, reason=self._reason))
        return self._exit_code or (WorkerExitCode.OK if self._total.is_clean else WorkerExitCode.FAILED)

    async def _keep_running(self, number: int) -> None:
        """Run one worker process after another until shutdown."""
        backoff = ExponentialBackoff(SYSTEM_RANDOM, initial_ms=_INITIAL_RESTART_DELAY_MS, max_ms=_MAX_RESTART_DELAY_MS)
        draining: _ChildProcess | None = None
        recovering: set[asyncio.Task[None]] = set()
        while not self._stopping.is_set():
            wakeup = self._wakeup  # Captured first, so that a change during a failing startup is not missed.
            try:
                child = _ChildProcess(
                    number,
                    self._config,
                    self._environ,
                    on_ready=self._send_first_handover,
                    on_metrics=self._metrics.update,
                )
            except OSError as error:
                await self._delay_restart(f"Worker process {number} failed to start ({error})", backoff, wakeup)
                continue
            self._children.add(child)  # Before any await, or `_reap` could mistake it for an orphan.
            supervising = asyncio.create_task(self._supervise(child))
            await wait_for_any(asyncio.shield(supervising), child.retiring.wait())
            if child.retiring.is_set():
                # Start the replacement while it drains. Only one drains at a time, which bounds the memory used.
                if draining is not None:
                    await wait_for_any(draining.exited.wait(), child.exited.wait())
                draining = child if draining is None or draining.exited.is_set() else draining
                recovering.add(supervising)
                supervising.add_done_callback(recovering.discard)
                continue
            await supervising
            if child.has_finished_burst:
                if not recovering:
                    return
                if draining is not None:  # Its jobs will need another process.
                    await draining.exited.wait()
            elif not child.is_stopping:
                await self._handle_exit(child, backoff, wakeup)
        await asyncio.gather(*recovering)

    async def _supervise(self, child: "_ChildProcess") -> None:
        """Follow a process until it has exited and its jobs are recovered."""
        with contextlib.closing(child):
            await child.wait()
            self._children.remove(child)
            self._metrics.remove(child, child.exit_cause)
            self._has_started = self._has_started or child.is_ready
            self._collect_report(child)
            if child.watchdog is not None:
                async with contextlib.aclosing(child.watchdog):
                    if child.retiring.is_set():
                        await self._hand_over(child.watchdog)

    async def _hand_over(self, watchdog: Watchdog) -> None:
        """Have a running process fail the jobs that got another one replaced. Their handlers are gone by now."""
        timed_out = await watchdog.recover_jobs()
        self._timed_out.update(dict.fromkeys(timed_out))

        async def repeat_until_failed() -> None:
            # The successor may itself be stopped or killed before it gets to them.
            while attempts := await watchdog.renew_remaining():
                for job in timed_out:
                    if (job.job_id, job.token) not in attempts:
                        self._timed_out.pop(job, None)
                successor = next((child for child in self._children if child.is_serving), None)
                if successor is not None and (jobs := self._assign_timed_out(successor)):
                    successor.send(Handover(jobs))
                await asyncio.sleep(_POLL_INTERVAL_S)

        async with _in_background(repeat_until_failed()) as task:
            await wait_for_any(asyncio.shield(task), self._stopping.wait(), timeout_s=_HANDOVER_TIMEOUT_S)
        for job in timed_out:
            self._timed_out.pop(job, None)

    def _send_first_handover(self, child: "_ChildProcess") -> None:
        """A new process waits for this, because the first job that it fetches may block it too."""
        child.send(Handover(self._assign_timed_out(child)))

    def _assign_timed_out(self, child: "_ChildProcess") -> list[TimedOutJob]:
        jobs = [job for job, assignee in self._timed_out.items() if assignee is None or assignee.exited.is_set()]
        for job in jobs:
            LOG.debug("Handing over timed-out job %s to process %d", job.job_id, child.pid)
            self._timed_out[job] = child
        return jobs

    async def _handle_exit(self, child: "_ChildProcess", backoff: ExponentialBackoff, wakeup: asyncio.Event) -> None:
        """Decide whether and when to replace a process that exited by itself."""
        code = child.exit_code
        has_started = self._has_started or any(other.is_ready for other in self._children)
        if not child.is_ready and not self._config.reload and (code == WorkerExitCode.USAGE or not has_started):
            # A replacement would fail in the same way. Exiting lets a deployment notice.
            if code < 0:
                LOG.error("%s %s during startup", child, describe_exit(code))
            self._exit_code = WorkerExitCode.USAGE if code == WorkerExitCode.USAGE else WorkerExitCode.FAILED
            if not self._stopping.is_set():
                self._stop("startup failed")
        elif child.was_healthy():
            backoff.reset()
            LOG.info("%s %s; restarting now", child, describe_exit(code))
        else:
            await self._delay_restart(f"{child} {describe_exit(code)}", backoff, wakeup)

    async def _delay_restart(self, failure: str, backoff: ExponentialBackoff, wakeup: asyncio.Event) -> None:
        if self._config.reload:
            LOG.error("%s; waiting for a code change", failure)
            await wakeup.wait()
        else:
            delay_s = backoff.next_delay_ms() / 1000
            LOG.error("%s; restarting in %.1fs", failure, delay_s)
            await wait_event(wakeup, delay_s)

    def _collect_report(self, child: "_ChildProcess") -> None:
        is_final = child.has_finished_burst or self._stopping.is_set()
        if is_final and child.exit_code == WorkerExitCode.FAILED:
            self._exit_code = self._exit_code or WorkerExitCode.FAILED
        if child.report is None:
            if child.is_ready and self._stopping.is_set():
                self._total += ExitReport(killed=[child.pid])
        elif is_final:
            self._total += child.report
        else:
            # Keep only the counters. Job ids would accumulate without bound across restarts.
            self._on_report(child.report)
            self._total += ExitReport(counts=child.report.counts)

    async def _reload_on_change(self) -> None:
        from watchfiles import PythonFilter, awatch  # noqa: PLC0415 - optional dependency

        logging.getLogger("watchfiles").setLevel(logging.WARNING)
        directory = Path.cwd()
        LOG.info("Watching %s for code changes", directory)
        try:
            async for changes in awatch(
                directory, watch_filter=PythonFilter(), stop_event=self._stopping, ignore_permission_denied=True
            ):
                LOG.info("%s changed; reloading", min(path for _, path in changes))
                self._wakeup.set()
                self._wakeup = asyncio.Event()
                for child in self._children:
                    if not child.is_stopping:
                        child.stop(signal.SIGTERM)
        except (OSError, RuntimeError):
            LOG.exception("Shutting down: cannot watch for code changes. Try WATCHFILES_FORCE_POLLING=1.")
            self._exit_code = WorkerExitCode.FAILED
            self._stop("file watcher failed")

    async def _get_health(self) -> list[HealthReport]:
        children = sorted(self._children, key=lambda child: child.number)
        reports = await asyncio.gather(*(child.get_health() for child in children))
        return reports or [HealthReport(pid=os.getpid(), readiness_error="no worker process is running")]

    async def _get_metrics(self) -> bytes:
        assert self._render_metrics is not None
        return await run_in_thread(partial(self._render_metrics, self._metrics.total()))

    def _stop(self, reason: str) -> None:
        """Stop all processes: gracefully on the first call, and immediately on the next."""
        if self._stopping.is_set():
            signum = signal.SIGINT
        else:
            signum, self._reason = signal.SIGTERM, reason
        self._stopping.set()
        self._wakeup.set()
        for child in self._children:
            child.stop(signum)

    def _reap(self) -> None:
        """Handle SIGCHLD. As PID 1, the supervisor also inherits orphaned processes and must reap them."""
        for child in self._children:
            child.poll()
        if not hasattr(os, "waitid"):
            return
        child_pids = {child.pid for child in self._children}
        for _ in range(_MAX_REAPED_PER_SIGNAL):
            try:
                exited = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            except ChildProcessError:
                return
            if exited is None or exited.si_pid in child_pids:
                return
            os.waitpid(exited.si_pid, os.WNOHANG)
            LOG.debug("Reaped orphaned process %d", exited.si_pid)


class _ChildProcess:
    """A worker process, with its control channel and job table.

    Attributes:
        retiring: Set when the process is draining, or was killed, because of a stuck job.
        watchdog: Present once the process has started.
    """

    def __init__(
        self,
        number: int,
        config: RuntimeConfig,
        environ: Mapping[str, str],
        *,
        on_ready: Callable[["_ChildProcess"], None],
        on_metrics: Callable[["_ChildProcess", MetricsReport], None],
    ) -> None:
        self.number = number
        self.report: ExitReport | None = None
        self.watchdog: Watchdog | None = None
        self.exited = asyncio.Event()
        self.retiring = asyncio.Event()
        self._config = config
        self._on_ready = on_ready
        self._on_metrics = on_metrics
        self._ready = asyncio.Event()
        self._ready_at = 0.0
        self._stop_requested = asyncio.Event()
        self._immediate_stop_requested = asyncio.Event()
        self._credentials: Credentials | None = None
        self._health_requests: deque[asyncio.Future[HealthReport]] = deque()
        self._writer: asyncio.StreamWriter | None = None
        # Each queue can hold running jobs, jobs that await acknowledgement, and as many inherited ones.
        concurrency = config.options.concurrency
        capacity = 2 * MAX_WORKER_SHARDS * (MAX_PENDING_ACKS + 2 * concurrency)
        self._table = JobTable.create(capacity + concurrency * MAX_BATCH_SIZE)  # A slot can hold a batch.
        kwargs = {"table_fd": self._table.fd, "config_json": msgspec.json.encode(config).decode()}
        try:
            self._interpreter = ChildInterpreter(
                process.main, "echomq-worker", kwargs, pass_fds=[self._table.fd], environ=environ
            )
        except BaseException:
            self._table.close()
            raise
        self._popen = self._interpreter.popen
        self.pid = self._popen.pid

    def __str__(self) -> str:
        return f"Worker process {self.number} (pid {self.pid})"

    @property
    def is_ready(self) -> bool:
        """Whether the process completed its startup. Stays true after it exits."""
        return self._ready.is_set()

    @property
    def is_stopping(self) -> bool:
        return self._stop_requested.is_set()

    @property
    def is_serving(self) -> bool:
        return self.is_ready and not (self.is_stopping or self.retiring.is_set() or self.exited.is_set())

    @property
    def exit_code(self) -> int:
        return self._popen.returncode

    @property
    def exit_cause(self) -> ExitCause:
        if self.retiring.is_set():
            return ExitCause.STUCK
        return ExitCause.RECYCLED if self._has_exited_cleanly else ExitCause.CRASHED

    @property
    def has_finished_burst(self) -> bool:
        """Whether the exited process must not be replaced. A burst ends at an error, which could repeat forever."""
        has_finished = self.is_ready and self.exit_code in (WorkerExitCode.OK, WorkerExitCode.FAILED)
        return self._config.burst and has_finished and not (self.is_stopping or self.retiring.is_set())

    @property
    def _has_exited_cleanly(self) -> bool:
        return self.exit_code in (WorkerExitCode.OK, WorkerExitCode.LIMIT_REACHED)

    def was_healthy(self) -> bool:
        """Whether the exited process can be replaced without a delay."""
        return self.is_ready and (self._has_exited_cleanly or time.monotonic() - self._ready_at >= _HEALTHY_UPTIME_S)

    def stop(self, signum: signal.Signals) -> None:
        (self._immediate_stop_requested if self.is_stopping else self._stop_requested).set()
        self._popen.send_signal(signum)

    def poll(self) -> None:
        if self._popen.poll() is not None:
            self.exited.set()

    def send(self, message: SupervisorMessage) -> None:
        assert self._writer is not None
        self._writer.write(encode_frame(message))

    def close(self) -> None:
        self._interpreter.liveness_pipe.close()
        self._table.close()

    async def wait(self) -> None:
        """Watch the process until it exits. Kill it if it hangs or ignores a stop request."""
        reader, self._writer = await asyncio.open_connection(sock=self._interpreter.socket)
        reading = asyncio.create_task(self._read_messages(reader))
        self.poll()

        async with _in_background(self._watch_jobs()):
            await wait_for_any(self.exited.wait(), self._stop_requested.wait(), self.retiring.wait())
            immediate = self._immediate_stop_requested
            await wait_for_any(self.exited.wait(), immediate.wait(), timeout_s=self._config.kill_timeout)
            if immediate.is_set():
                await wait_event(self.exited, self._config.immediate_kill_timeout)
        if not self.exited.is_set():
            LOG.error("%s did not exit in time; sending SIGKILL", self)
            self._signal_group(signal.SIGKILL)
            await self.exited.wait()
        if self._table[TableField.IS_RETIRING]:
            self.retiring.set()
        if self.retiring.is_set() or not self._has_exited_cleanly:
            self._signal_group(signal.SIGKILL)  # Programs that an unfinished job started must not run beside its retry.

        # Do not wait indefinitely for EOF: a process forked by a task may still hold the socket open.
        await asyncio.wait({reading}, timeout=1)
        reading.cancel()
        self._writer.close()

    async def get_health(self) -> HealthReport:
        """Request a health report. A running process that does not reply in time fails the liveness check."""
        if self.is_ready and not self.exited.is_set() and len(self._health_requests) < _MAX_PENDING_HEALTH_REQUESTS:
            reply: asyncio.Future[HealthReport] = asyncio.get_running_loop().create_future()
            self._health_requests.append(reply)
            self.send(HealthRequest())
            await asyncio.wait({reply}, timeout=_HEALTH_TIMEOUT_S)
            if reply.done() and not reply.cancelled():
                return reply.result()
        if not self.is_serving:
            return HealthReport(pid=self.pid, readiness_error=f"{self} is starting or stopping")
        return HealthReport(pid=self.pid, liveness_error=f"{self} is not responding; its event loop may be blocked")

    async def _watch_jobs(self) -> None:
        await self._ready.wait()
        assert self.watchdog is not None
        async with _in_background(self.watchdog.keep_leases(self._is_running)), _in_background(self._follow_table()):
            timed_out = await self.watchdog.wait_until_hung(self._is_running)
        job_ids = ", ".join(str(record.job_id) for record in timed_out)
        LOG.error("%s is blocked by %s beyond a timeout; killing and replacing it", self, job_ids)
        self._signal_group(signal.SIGKILL)
        self.retiring.set()

    async def _follow_table(self) -> None:
        while True:
            if self._table[TableField.IS_RETIRING] and not self.retiring.is_set():
                LOG.warning("%s has a stuck job; replacing it while its other jobs finish", self)
                self.retiring.set()
            if self._table[TableField.IS_SUSPENDED] and is_suspended(self.pid):
                self._table[TableField.IS_SUSPENDED] = False
                self._signal_group(signal.SIGCONT)
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _is_running(self) -> bool:
        return not self.exited.is_set() and not is_suspended(self.pid)

    def _signal_group(self, signum: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signum)

    def _get_credentials(self) -> str | tuple[str, str]:
        if self._credentials is None:
            raise LookupError("The worker process has not sent any credentials")
        return self._credentials.as_result()

    async def _read_messages(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                self._handle_message(_DECODER.decode(await read_frame(reader)))
        except (OSError, EOFError):
            pass
        except (ValueError, msgspec.DecodeError) as error:
            LOG.warning("%s sent an invalid control message: %s", self, error)
        while self._health_requests:
            self._health_requests.popleft().cancel()

    def _handle_message(self, message: WorkerMessage) -> None:
        match message:
            case WorkerReady() as ready:
                if ready.has_credentials_callback:
                    connection = replace(ready.connection, credentials=self._get_credentials)
                    ready = msgspec.structs.replace(ready, connection=connection)
                self.watchdog = Watchdog(self._table, ready, lease_ms=self._config.options.lease_ms)
                self._ready_at = time.monotonic()
                self._ready.set()
                self._on_ready(self)
                LOG.info("%s started", self)
            case CredentialsUpdate(credentials):
                self._credentials = credentials
            case MetricsReport() as metrics:
                self._on_metrics(self, metrics)
            case ExitReport() as report:
                self.report = report
            case HealthReport() as health if self._health_requests:
                self._health_requests.popleft().set_result(health)


@contextlib.asynccontextmanager
async def _in_background(coroutine: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run a coroutine for the duration of the block. If it crashes, the exception is raised when the block ends."""
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            task.result()
