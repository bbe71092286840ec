"""The detached process that supervises the embedded server.

The *embedded server* is the private Valkey that echomq uses when no URL is configured. The first process that needs it
starts this daemon (see `attach.py`). The daemon restarts the server with backoff if it crashes, and stops it when it is
unused.

Every client process holds a shared lock on `clients.lock`, and updates the file's mtime when it attaches or detaches.
Every `linger_ms`, the daemon tries to lock that file exclusively. The server is unused if that succeeds twice in a row,
the mtime did not change in between, and nothing else is connected. The daemon holds the lock during shutdown, so a new
client never attaches to a stopping server.

If the daemon is killed, the next client to attach or detach starts another, which adopts the running server.

At startup the daemon writes one JSON line to standard output, for the client that started it. The outcome in that line
is `ready`, `taken` (another daemon is running) or `failed`.
"""

import argparse
import contextlib
import enum
import json
import os
import select
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType, TracebackType
from typing import Self

from echomq.embedded import binaries, logs
from echomq.embedded.locks import FileLock
from echomq.embedded.paths import ServerPaths
from echomq.embedded.probe import ProbeConnection, info_field
from echomq.embedded.server import RunningServer, ServerConfig, has_unsaved_writes, reconnect, shut_down, start_or_adopt
from echomq.errors import EchoMQError

MAX_RESTARTS = 8
"""Consecutive restarts before giving up. The count resets after `HEALTHY_MS` of uptime."""

HEALTHY_MS = 60_000
INITIAL_RESTART_DELAY_MS = 50
MAX_RESTART_DELAY_MS = 5_000

# How long a new daemon waits for `daemon.lock`. Clients take that lock briefly to check whether a daemon is running.
_LOCK_WAIT_MS = 5_000


class WakeReason(enum.Enum):
    """Why `StopSignal.wait` returned."""

    STOP = "stop"
    DISCONNECTED = "disconnected"
    TIMEOUT = "timeout"


class StopSignal:
    """A context manager that turns SIGTERM and SIGINT into a waitable flag. Main thread only.

    The handler writes to a pipe, so a signal just before `wait` is not missed. After the first signal, further ones are
    ignored even outside the context, so they cannot interrupt a graceful shutdown.
    """

    def __init__(self) -> None:
        self.is_set = False
        self._read, self._write = os.pipe()
        self._previous_handlers: dict[signal.Signals, signal._HANDLER] = {}

    def __enter__(self) -> Self:
        for signum in (signal.SIGTERM, signal.SIGINT):
            self._previous_handlers[signum] = signal.signal(signum, self._handle_signal)
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        for signum, handler in self._previous_handlers.items():
            signal.signal(signum, signal.SIG_IGN if self.is_set else handler)
        os.close(self._read)
        os.close(self._write)

    def wait(self, connection: ProbeConnection | None, *, timeout_ms: int | None) -> WakeReason:
        """Wait until a signal arrives, the connection closes or the timeout expires."""
        watched: list[int | ProbeConnection] = [self._read] if connection is None else [self._read, connection]
        ready, _, _ = select.select(watched, [], [], None if timeout_ms is None else timeout_ms / 1000)
        if self.is_set:
            return WakeReason.STOP
        return WakeReason.DISCONNECTED if connection in ready else WakeReason.TIMEOUT

    def _handle_signal(self, _signum: int, _frame: FrameType | None) -> None:
        self.is_set = True
        with contextlib.suppress(OSError):
            os.write(self._write, b"!")


class Daemon:
    """Keeps one server running for as long as it has clients."""

    def __init__(self, paths: ServerPaths, lock: FileLock, stop: StopSignal, *, linger_ms: int) -> None:
        self._paths = paths
        self._lock = lock
        self._stop = stop
        self._linger_ms = linger_ms
        self._config = ServerConfig()
        self._idle_mtime_ns: int | None = None  # mtime of clients.lock at the last idle check
        self._restarts = 0
        self._up_since = 0.0

    def run(self, on_ready: Callable[[], None]) -> None:
        """Start the server, call `on_ready`, and supervise it until it stops. Errors of the first start propagate."""
        server = self._start_server()
        if server is not None:
            on_ready()
        while server is not None:
            match self._stop.wait(server.connection, timeout_ms=self._linger_ms):
                case WakeReason.DISCONNECTED:
                    server = reconnect(server, self._paths)
                    if server is None:
                        self._log("server exited unexpectedly")
                        server = self._restart()
                case WakeReason.STOP:
                    self._log("received stop signal")
                    if self._try_stop(server) is not None:
                        self._log("leaving the server running unsupervised")
                    return
                case WakeReason.TIMEOUT:
                    server = self._tick(server)

    def _start_server(self) -> RunningServer | None:
        executable = binaries.find_server(self._paths.state_dir / "bin")
        server = start_or_adopt(executable, self._paths, self._config, is_stopping=lambda: self._stop.is_set)
        self._up_since = time.monotonic()
        if server is not None:
            self._log("adopted running server" if server.child is None else f"started server {server.child.pid}")
            if server.warning is not None:
                self._log(f"warning: {server.warning}")
        return server

    def _restart(self) -> RunningServer | None:
        """Restart with backoff. Return None after a stop signal or too many failures."""
        if (time.monotonic() - self._up_since) * 1000 > HEALTHY_MS:
            self._restarts = 0
        while self._restarts < MAX_RESTARTS:
            delay_ms = min(INITIAL_RESTART_DELAY_MS << self._restarts, MAX_RESTART_DELAY_MS)
            self._restarts += 1
            if self._stop.wait(None, timeout_ms=delay_ms) is WakeReason.STOP:
                return None
            try:
                return self._start_server()
            except EchoMQError as error:
                self._log(f"restart {self._restarts} of {MAX_RESTARTS} failed: {error}")
        self._log(f"gave up after {MAX_RESTARTS} restarts; the next client will try again")
        return None

    def _tick(self, server: RunningServer) -> RunningServer | None:
        logs.rotate(self._paths.server_log)
        # `daemon.lock` has been deleted or replaced.
        if not self._lock.is_current():
            self._log("state directory was removed")
            return self._try_stop(server)
        if not self._paths.socket.exists():
            # New clients cannot connect, and only a restart recreates the socket.
            self._log("socket was removed; restarting server")
            return server if self._try_stop(server) is not None else self._restart()
        return self._stop_if_unused(server)

    def _stop_if_unused(self, server: RunningServer) -> RunningServer | None:
        clients_lock = FileLock.try_acquire(self._paths.clients_lock, shared=False)
        if clients_lock is None:
            self._idle_mtime_ns = None
            return server
        try:
            previous, self._idle_mtime_ns = self._idle_mtime_ns, clients_lock.mtime_ns()
            if previous != self._idle_mtime_ns or _has_clients(server):
                return server
            if has_unsaved_writes(server):
                # The server retries the write every second.
                self._log("server is idle but cannot write its data to disk; postponing shutdown")
                return server
            self._log("server is idle")
            still_running = self._try_stop(server)
            if still_running is None:
                # Release `daemon.lock` before `clients.lock`, so that the next client sees that there is no daemon.
                self._lock.release()
            return still_running
        finally:
            clients_lock.release()

    def _try_stop(self, server: RunningServer) -> RunningServer | None:
        """Shut the server down. Return it if it is still running."""
        if reason := shut_down(server, self._paths):
            self._log(f"failed to stop server: {reason}")
            return server
        self._log("server stopped")
        return None

    def _log(self, line: str) -> None:
        logs.append(self._paths.daemon_log, line)


def _has_clients(server: RunningServer) -> bool:
    """Check for other connections. Replicas and non-Python clients do not hold the lock."""
    try:
        info = server.connection.call("INFO", "clients", "replication")
    except OSError:
        return True
    # The daemon's own connection counts as one.
    return sum(int(info_field(info, name) or 0) for name in ("connected_clients", "connected_slaves")) > 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Daemonize and supervise the server in `--state-dir`."""
    parser = argparse.ArgumentParser(prog="python -m echomq.embedded.daemon")
    parser.add_argument("--state-dir", type=Path, required=True)
    parser.add_argument("--linger-ms", type=int, required=True)
    options = parser.parse_args(arguments)
    if os.fork() > 0:
        # The client reaps the parent, which exits here. The child becomes the daemon, and is never a zombie of the
        # client.
        os._exit(0)
    os.setsid()
    os.umask(0o077)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the mask is inherited from the spawning thread
    return _run_daemon(ServerPaths.for_state_dir(options.state_dir), linger_ms=options.linger_ms)


def _run_daemon(paths: ServerPaths, *, linger_ms: int) -> int:
    lock = FileLock.acquire(paths.daemon_lock, shared=False, deadline=time.monotonic() + _LOCK_WAIT_MS / 1000)
    if lock is None:
        _report_startup("taken")
        return 0
    with StopSignal() as stop:
        try:
            Daemon(paths, lock, stop, linger_ms=linger_ms).run(on_ready=lambda: _report_startup("ready"))
        except EchoMQError as error:
            logs.append(paths.daemon_log, str(error))
            _report_startup("failed", str(error))
    return 0


def _report_startup(outcome: str, text: str = "") -> None:
    # The client may have exited. Close the pipe afterwards to signal the end of output.
    with contextlib.suppress(OSError):
        os.write(1, json.dumps({"outcome": outcome, "text": text}).encode() + b"\n")
    devnull = os.open(os.devnull, os.O_RDWR)
    os.dup2(devnull, 1)
    os.close(devnull)


if __name__ == "__main__":
    raise SystemExit(main())
