"""Start worker processes, forward signals to them, and restart them when they exit or the code changes.

The supervisor never imports the application or connects to the server.
"""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec

from echomq._utils.aio import wait_event
from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.clock import SYSTEM_RANDOM
from echomq.errors import ValidationError
from echomq.worker.execution.ipc import describe_exit, encode_frame, read_frame
from echomq.worker.runtime.config import RuntimeConfig
from echomq.worker.runtime.control import CONTROL_FD_VARIABLE, ControlMessage, HealthRequest, WorkerReady
from echomq.worker.runtime.exit import REASON_IDLE, REASON_SIGNAL, STOP_SIGNALS, ExitReport, WorkerExitCode
from echomq.worker.runtime.health import HealthReport, serve_health
from echomq.worker.runtime.log_config import LOG

__all__ = ["Supervisor"]


_INITIAL_RESTART_DELAY_MS: Final = 1_000
_MAX_RESTART_DELAY_MS: Final = 30_000
_HEALTHY_UPTIME_S: Final = 60.0  # A crash after this much uptime resets the backoff.
_HEALTH_TIMEOUT_S: Final = 2.0
_MAX_PENDING_HEALTH_REQUESTS: Final = 16
_MAX_REAPED_PER_SIGNAL: Final = 1_000
_DECODER: Final = msgspec.msgpack.Decoder(ControlMessage)


class Supervisor:
    """Keeps `config.processes` worker processes running.

    Args:
        config: The settings.
        on_report: Receives the report of each process that is replaced, and finally the combined report.

    Raises:
        ValidationError: `--reload` is set but watchfiles is not installed.
    """

    def __init__(self, config: RuntimeConfig, on_report: Callable[[ExitReport], None]) -> None:
        if config.reload and find_spec("watchfiles") is None:
            raise ValidationError('--reload requires the "reload" extra. Install it with: pip install watchfiles')
        self._config = config
        self._on_report = on_report
        self._children: set[_ChildProcess] = set()
        self._stopping = asyncio.Event()
        self._wakeup = asyncio.Event()  # Cuts restart delays short. Replaced after every code change.
        self._reason = REASON_IDLE
        self._exit_code = WorkerExitCode.OK
        self._total = ExitReport()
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
            async with serve_health(self._get_health, config.health_host, config.health_port):
                await asyncio.gather(*(self._keep_running(number) for number in range(1, config.processes + 1)))
        finally:
            self._stopping.set()
            if watcher is not None:
                await watcher
            for signum in STOP_SIGNALS:
                loop.remove_signal_handler(signum)
                signal.signal(signum, signal.SIG_IGN)  # A late signal must not change the exit code.
        self._on_report(msgspec.structs.replace(self._total, reason=self._reason))
        return self._exit_code or (WorkerExitCode.OK if self._total.is_clean else WorkerExitCode.FAILED)

    async def _keep_running(self, number: int) -> None:
        """Run one worker process after another until shutdown."""
        backoff = ExponentialBackoff(SYSTEM_RANDOM, initial_ms=_INITIAL_RESTART_DELAY_MS, max_ms=_MAX_RESTART_DELAY_MS)
        while not self._stopping.is_set():
            wakeup = self._wakeup  # Captured first, so that a change during a failing startup is not missed.
            try:
                child = _ChildProcess(number, self._environ)
            except OSError as error:
                await self._delay_restart(f"Worker process {number} failed to start ({error})", backoff, wakeup)
                continue
            self._children.add(child)  # Before any await, or `_reap` could mistake it for an orphan.
            LOG.info("%s started", child)
            code = await child.wait(self._config)
            self._children.remove(child)

            finished_burst = self._config.burst and code == WorkerExitCode.OK and not child.is_stopping
            self._collect_report(child, code, is_final=finished_burst or self._stopping.is_set())
            if finished_burst:
                return
            if child.is_stopping:
                continue
            if code == WorkerExitCode.USAGE and not child.is_ready and not self._config.reload:
                self._exit_code = WorkerExitCode.USAGE  # A replacement would fail in the same way.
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

    def _collect_report(self, child: "_ChildProcess", code: int, *, is_final: bool) -> None:
        if child.report is None:
            if child.is_ready and self._stopping.is_set():
                self._total += ExitReport(killed=[child.pid])
        elif is_final:
            self._total += child.report
            if code == WorkerExitCode.FAILED:
                self._exit_code = WorkerExitCode.FAILED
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

    def _stop(self, reason: str) -> None:
        """Stop all processes: gracefully on the first call, and immediately on the next."""
        # Use two different signals, because the kernel merges identical pending ones.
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
    """A fresh interpreter that runs the supervisor's own command line, with a control channel attached."""

    def __init__(self, number: int, environ: Mapping[str, str]) -> None:
        self.number = number
        self.report: ExitReport | None = None
        self._ready_at: float | None = None
        self._exited = asyncio.Event()
        self._stop_requested = asyncio.Event()
        self._immediate_stop_requested = asyncio.Event()
        self._health_requests: deque[asyncio.Future[HealthReport]] = deque()
        self._writer: asyncio.StreamWriter | None = None
        self._socket, child_socket = socket.socketpair()
        with child_socket:
            try:
                self._popen = subprocess.Popen(  # noqa: S603 - this process's own command line
                    [sys.executable, *sys.orig_argv[1:]],
                    stdin=subprocess.DEVNULL,
                    env={**environ, CONTROL_FD_VARIABLE: str(child_socket.fileno())},
                    pass_fds=[child_socket.fileno()],
                    process_group=0,  # Ctrl-C must reach only the supervisor, or the child would be signalled twice.
                )
            except BaseException:
                self._socket.close()
                raise
        self.pid = self._popen.pid

    def __str__(self) -> str:
        return f"Worker process {self.number} (pid {self.pid})"

    @property
    def is_ready(self) -> bool:
        """Whether the process completed its startup. Stays true after it exits."""
        return self._ready_at is not None

    @property
    def is_stopping(self) -> bool:
        return self._stop_requested.is_set()

    def was_healthy(self) -> bool:
        """Whether the exited process can be replaced without a delay."""
        if self._ready_at is None:
            return False
        exited_cleanly = self._popen.returncode in (WorkerExitCode.OK, WorkerExitCode.LIMIT_REACHED)
        return exited_cleanly or time.monotonic() - self._ready_at >= _HEALTHY_UPTIME_S

    def stop(self, signum: signal.Signals) -> None:
        (self._immediate_stop_requested if self.is_stopping else self._stop_requested).set()
        self._popen.send_signal(signum)

    def poll(self) -> None:
        if self._popen.poll() is not None:
            self._exited.set()

    async def wait(self, config: RuntimeConfig) -> int:
        """Process messages until the child exits, and return its exit code. Kill it if it ignores a stop request."""
        reader, self._writer = await asyncio.open_connection(sock=self._socket)
        reading = asyncio.create_task(self._read_messages(reader))
        self.poll()

        await self._wait_for_exit_or(self._stop_requested, None)
        await self._wait_for_exit_or(self._immediate_stop_requested, config.kill_timeout)
        if self._immediate_stop_requested.is_set():
            await wait_event(self._exited, config.immediate_kill_timeout)
        if not self._exited.is_set():
            LOG.error("%s did not exit in time; sending SIGKILL", self)
            self._popen.kill()
            await self._exited.wait()

        # Do not wait indefinitely for EOF: a process forked by a task may still hold the socket open.
        await asyncio.wait({reading}, timeout=1)
        reading.cancel()
        self._writer.close()
        return self._popen.returncode

    async def get_health(self) -> HealthReport:
        """Request a health report. A running process that does not reply in time fails the liveness check."""
        if (
            self._writer is not None
            and not self._exited.is_set()
            and len(self._health_requests) < _MAX_PENDING_HEALTH_REQUESTS
        ):
            reply: asyncio.Future[HealthReport] = asyncio.get_running_loop().create_future()
            self._health_requests.append(reply)
            self._writer.write(encode_frame(HealthRequest()))
            await asyncio.wait({reply}, timeout=_HEALTH_TIMEOUT_S)
            if reply.done() and not reply.cancelled():
                return reply.result()
        if not self.is_ready or self._exited.is_set():
            return HealthReport(pid=self.pid, readiness_error=f"{self} is starting or has exited")
        return HealthReport(pid=self.pid, liveness_error=f"{self} is not responding; its event loop may be blocked")

    async def _wait_for_exit_or(self, event: asyncio.Event, timeout_s: float | None) -> None:
        waiters = [asyncio.create_task(event.wait()), asyncio.create_task(self._exited.wait())]
        try:
            await asyncio.wait(waiters, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()

    async def _read_messages(self, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                match _DECODER.decode(await read_frame(reader)):
                    case WorkerReady():
                        self._ready_at = time.monotonic()
                    case ExitReport() as report:
                        self.report = report
                    case HealthReport() as health if self._health_requests:
                        self._health_requests.popleft().set_result(health)
        except (OSError, EOFError):
            pass
        except (ValueError, msgspec.DecodeError) as error:
            LOG.warning("%s sent an invalid control message: %s", self, error)
        while self._health_requests:
            self._health_requests.popleft().cancel()
