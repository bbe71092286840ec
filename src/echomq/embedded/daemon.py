"""The keeper: a small detached process that owns the embedded server of one user.

    starting -> watching -> (nobody for the linger time) -> shutting down -> gone
                   |  ^
     server died   v  |  started again, later each time
               restarting -> gave up

A user is whoever shares `clients.lock`. Once per linger time the keeper tries to take that lock alone. If it can, and
could the time before, and nobody came and went in between (the file's time is unchanged), and nobody else is connected,
then nobody uses the server. It keeps the lock while the server shuts down, so whoever comes now waits for the end and
starts a new keeper: nobody is ever handed a server that is going away.

The keeper may be killed: the server goes on, and the next client to come or to leave starts a keeper that takes
it over. It is run as `python -m echomq.embedded.daemon` and tells the process that started it one line of JSON on
its standard output: ready, taken (another keeper lives), unavailable or failed.

Waiting for what can happen to a process that watches a server: told to stop, the server is gone, time is up.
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
from echomq.errors import EchoMQError, EmbeddedUnavailableError

__all__ = ["Daemon", "StopSignal", "WakeReason", "main"]


class WakeReason(enum.Enum):
    """Why a wait ended."""

    STOP = "stop"
    DISCONNECTED = "server gone"
    TIMEOUT = "time"


class StopSignal:
    """SIGTERM and SIGINT as a flag that can be waited for. A context manager; main thread only.

    The handler writes to a pipe, so a signal that arrives just before the wait ends it too. After the first signal the
    process is about to end, so later ones are ignored from then on, also after the context: a second signal during the
    last steps of an orderly end must not turn it into a killing.
    """

    def __init__(self) -> None:
        self.is_set = False
        self._read, self._write = os.pipe()
        self._previous_handlers: dict[signal.Signals, signal._HANDLER] = {}

    def __enter__(self) -> Self:
        for number in (signal.SIGTERM, signal.SIGINT):
            self._previous_handlers[number] = signal.signal(number, self._handle_signal)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, signal.SIG_IGN if self.is_set else handler)
        os.close(self._read)
        os.close(self._write)

    def wait(self, link: ProbeConnection | None, *, timeout_ms: int | None) -> WakeReason:
        """Wait for a signal, for the end of `link`'s server, or for the time, whichever comes first."""
        watched: list[int | ProbeConnection] = [self._read] if link is None else [self._read, link]
        ready, _, _ = select.select(watched, [], [], None if timeout_ms is None else timeout_ms / 1000)
        if self.is_set:
            return WakeReason.STOP
        return WakeReason.DISCONNECTED if link in ready else WakeReason.TIMEOUT

    def _handle_signal(self, _number: int, _frame: FrameType | None) -> None:
        self.is_set = True
        with contextlib.suppress(OSError):
            os.write(self._write, b"!")


MAX_RESTARTS = 8
"""Restarts in a row before the keeper gives up; `HEALTHY_MS` without one starts a new row."""

HEALTHY_MS = 60_000
INITIAL_RESTART_DELAY_MS = 50
MAX_RESTART_DELAY_MS = 5_000

_LOCK_WAIT_MS = 5_000  # others look at the lock for moments, which must not turn a starting keeper away


class Daemon:
    """Keeps one server running while it is used. `run` returns when it has stopped, or was given up."""

    def __init__(self, layout: ServerPaths, lock: FileLock, stop: StopSignal, *, linger_ms: int) -> None:
        self._layout = layout
        self._lock = lock
        self._stop = stop
        self._linger_ms = linger_ms
        self._listen = ServerConfig()
        self._idle_mtime_ns: int | None = None  # the time of clients.lock when it was last found free
        self._restarts = 0
        self._up_since = 0.0

    def run(self, started: Callable[[], None]) -> None:
        """Start the server, call `started`, and watch until nobody uses it. Raises what a first start raises."""
        server = self._start_server()
        if server is not None:
            started()
        while server is not None:
            match self._stop.wait(server.connection, timeout_ms=self._linger_ms):
                case WakeReason.DISCONNECTED:
                    server = reconnect(server, self._layout)
                    if server is None:
                        self._log("the server has gone")
                        server = self._restart()
                case WakeReason.STOP:
                    self._log("told to stop")
                    if self._try_stop(server) is not None:
                        self._log("the server is left running without a keeper")
                    return
                case WakeReason.TIMEOUT:
                    server = self._tick(server)

    def _start_server(self) -> RunningServer | None:
        executable = binaries.find_server(self._layout.state_dir / "bin")
        server = start_or_adopt(executable, self._layout, self._listen, is_stopping=lambda: self._stop.is_set)
        self._up_since = time.monotonic()
        if server is not None:
            self._log("took over a running server" if server.child is None else f"started server {server.child.pid}")
            if server.warning is not None:
                self._log(f"warning: {server.warning}")
        return server

    def _restart(self) -> RunningServer | None:
        """Start the server again after its death; None when told to stop or when it fails for good."""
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
        self._log(f"gave up after {MAX_RESTARTS} restarts; the next client to come tries again")
        return None

    def _tick(self, server: RunningServer) -> RunningServer | None:
        logs.rotate(self._layout.server_log)
        if not self._lock.is_current():
            self._log("the state directory was removed")
            return self._try_stop(server)
        if not self._layout.socket.exists():
            # Its clients go on, but nobody could come any more: a new server makes a new socket.
            self._log("the socket was removed, so the server is started again")
            return server if self._try_stop(server) is not None else self._restart()
        return self._stop_if_unused(server)

    def _stop_if_unused(self, server: RunningServer) -> RunningServer | None:
        users = FileLock.try_acquire(self._layout.clients_lock, shared=False)
        if users is None:
            self._idle_mtime_ns = None
            return server
        try:
            before, self._idle_mtime_ns = self._idle_mtime_ns, users.mtime_ns()
            if before != self._idle_mtime_ns or _has_clients(server):
                return server
            if has_unsaved_writes(server):
                # The server tries again each second, and it stops as soon as there is room.
                self._log("nobody uses the server, but it cannot write its data to the disk and therefore stays")
                return server
            self._log("nobody uses the server")
            server_left = self._try_stop(server)
            if server_left is None:
                # Whoever gets the users' lock next must find no keeper.
                self._lock.release()
            return server_left
        finally:
            users.release()

    def _try_stop(self, server: RunningServer) -> RunningServer | None:
        """Shut the server down; return it when it could not be."""
        if refused := shut_down(server, self._layout):
            self._log(f"the server does not stop: {refused}")
            return server
        self._log("the server has stopped")
        return None

    def _log(self, line: str) -> None:
        logs.append(self._layout.daemon_log, line)


def _has_clients(server: RunningServer) -> bool:
    """Tell whether anybody but the keeper is connected: speakers in other languages hold no lock."""
    try:
        report = server.connection.call("INFO", "clients", "replication")
    except OSError:
        return True
    return sum(int(info_field(report, name) or 0) for name in ("connected_clients", "connected_slaves")) > 1


def main(arguments: Sequence[str] | None = None) -> int:
    """Detach from the process that started this one, and keep the server of `--home`."""
    parser = argparse.ArgumentParser(prog="python -m echomq.embedded.daemon")
    parser.add_argument("--home", type=Path, required=True)
    parser.add_argument("--linger-ms", type=int, required=True)
    options = parser.parse_args(arguments)
    if os.fork() > 0:
        # The one who started us waits for this end, and no child of it is left that it would have to collect.
        os._exit(0)
    os.setsid()
    os.umask(0o077)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # whatever the thread that started us had blocked
    return _run_daemon(ServerPaths.for_state_dir(options.home), linger_ms=options.linger_ms)


def _run_daemon(layout: ServerPaths, *, linger_ms: int) -> int:
    lock = FileLock.acquire(layout.daemon_lock, shared=False, deadline=time.monotonic() + _LOCK_WAIT_MS / 1000)
    if lock is None:
        _report_startup("taken")
        return 0
    with StopSignal() as stop:
        try:
            Daemon(layout, lock, stop, linger_ms=linger_ms).run(started=lambda: _report_startup("ready"))
        except EmbeddedUnavailableError as error:
            logs.append(layout.daemon_log, str(error))
            _report_startup("unavailable", str(error))
        except EchoMQError as error:
            logs.append(layout.daemon_log, str(error))
            _report_startup("failed", str(error))
    return 0


def _report_startup(outcome: str, text: str = "") -> None:
    # The other end may be dead. Afterwards nobody listens, and a held pipe would look like unfinished output.
    with contextlib.suppress(OSError):
        os.write(1, json.dumps({"outcome": outcome, "text": text}).encode() + b"\n")
    nowhere = os.open(os.devnull, os.O_RDWR)
    os.dup2(nowhere, 1)
    os.close(nowhere)


if __name__ == "__main__":
    raise SystemExit(main())
