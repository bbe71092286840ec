"""The client side of the embedded server.

An application without a URL uses the *embedded server*, a private Valkey that runs for as long as some process needs
it. A detached *daemon* (`daemon.py`) starts and stops that server. Processes find each other through lock files in a
*state directory*, which also holds the data.

`acquire` first takes a shared lock on `clients.lock`, which keeps the daemon from stopping the server. It then starts
the daemon if there is none, and waits until the server responds.
"""

import json
import os
import selectors
import subprocess
import sys
import time
from pathlib import Path
from types import TracebackType
from typing import IO, Self

from echomq.embedded import binaries, logs
from echomq.embedded.locks import POLL_MS, FileLock, is_held
from echomq.embedded.paths import ServerPaths, socket_url
from echomq.embedded.probe import ServerStatus, server_status
from echomq.errors import EchoMQError, EmbeddedServerError, InvalidOptionError

START_TIMEOUT_MS = 60_000
"""Default startup timeout. It allows for loading a large data set."""

LINGER_MS = 3_000
"""Minimum time the server outlives its last client, so that consecutive commands reuse it."""

_MIN_LINGER_MS = 50
_CLOSE_TIMEOUT_MS = 5_000


class EmbeddedServer:
    """A reference that keeps the embedded server running.

    Close it after the last connection, or use it as a context manager. It is also released when the process exits or
    crashes. A forked child inherits the reference, and the server runs until both have released it.
    """

    __slots__ = ("_clients_lock", "_linger_ms", "_paths")

    def __init__(self, paths: ServerPaths, clients_lock: FileLock, *, linger_ms: int) -> None:
        self._paths = paths
        self._clients_lock: FileLock | None = clients_lock
        self._linger_ms = linger_ms

    @property
    def state_dir(self) -> Path:
        """The state directory."""
        return self._paths.state_dir

    @property
    def socket_path(self) -> Path:
        """The server's Unix socket."""
        return self._paths.socket

    @property
    def url(self) -> str:
        """The server's `unix://` URL."""
        return socket_url(self._paths.socket)

    def close(self) -> None:
        """Release the reference. Idempotent. The server stops once it has been unused for the linger time."""
        clients_lock, self._clients_lock = self._clients_lock, None
        if clients_lock is None:
            return
        try:
            clients_lock.touch()  # The daemon takes a new mtime as a sign of use, and restarts the linger time.
            _replace_dead_daemon(self._paths, self._linger_ms)
        finally:
            clients_lock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<EmbeddedServer {self.url}{' closed' if self._clients_lock is None else ''}>"


def acquire(state_dir: Path, *, start_timeout_ms: int = START_TIMEOUT_MS, linger_ms: int = LINGER_MS) -> EmbeddedServer:
    """Attach to the embedded server, starting it if necessary.

    This call blocks, so run it in a thread from async code. It is safe to retry after an error.

    Args:
        state_dir: The state directory. Processes that use the same one share a server.
        start_timeout_ms: Maximum wait for the server, in milliseconds.
        linger_ms: How long the server outlives its last client, in milliseconds. Ignored if it is already running.

    Returns:
        A reference that keeps the server running until it is closed.

    Raises:
        InvalidOptionError: `linger_ms` is below 50 or `start_timeout_ms` is not positive.
        EmbeddedServerError: The platform is unsupported or the `embedded` extra is missing, or the server failed to
            start or timed out.
    """
    if linger_ms < _MIN_LINGER_MS:
        raise InvalidOptionError("linger_ms", linger_ms, f"at least {_MIN_LINGER_MS}")
    if start_timeout_ms <= 0:
        raise InvalidOptionError("start_timeout_ms", start_timeout_ms, "positive")
    binaries.require_package()
    paths = ServerPaths.for_state_dir(state_dir)
    paths.prepare()
    deadline = time.monotonic() + start_timeout_ms / 1000
    clients_lock = FileLock.acquire(paths.clients_lock, shared=True, deadline=deadline)
    if clients_lock is None:
        raise EmbeddedServerError(
            f"The embedded server in {paths.state_dir} is still shutting down after {start_timeout_ms} ms."
            f" See {paths.daemon_log}."
        )
    try:
        clients_lock.touch()
        _wait_for_server(paths, deadline, linger_ms)
        return EmbeddedServer(paths, clients_lock, linger_ms=linger_ms)
    except BaseException:
        clients_lock.close()
        raise


def _wait_for_server(paths: ServerPaths, deadline: float, linger_ms: int) -> None:
    while True:
        if is_held(paths.daemon_lock):
            if (status := server_status(paths.socket)) is ServerStatus.READY:
                return
        else:
            status = ServerStatus.ABSENT
            _start_once(paths, deadline, linger_ms)
        if time.monotonic() >= deadline:
            raise _timeout_error(paths, status)
        time.sleep(POLL_MS / 1000)


def _start_once(paths: ServerPaths, deadline: float, linger_ms: int) -> None:
    """Start a daemon unless another client is already doing so."""
    start_lock = FileLock.try_acquire(paths.start_lock, shared=False)
    if start_lock is None:
        return
    try:
        if not is_held(paths.daemon_lock):
            _start_daemon(paths, deadline=deadline, linger_ms=linger_ms)
    finally:
        # Closing is not enough: a child forked by another thread in the meantime would keep the lock.
        try:
            start_lock.release()
        except BaseException:  # raised by a signal handler; a leaked lock would block all future starts
            start_lock.release()
            raise


def _replace_dead_daemon(paths: ServerPaths, linger_ms: int) -> None:
    # If the daemon was killed, start another. Otherwise the server would keep running forever after its last client.
    try:
        if not is_held(paths.daemon_lock) and server_status(paths.socket) is not ServerStatus.ABSENT:
            _start_once(paths, time.monotonic() + _CLOSE_TIMEOUT_MS / 1000, linger_ms)
    except EchoMQError as error:
        logs.append(paths.daemon_log, f"failed to start a replacement daemon: {error}")


def _timeout_error(paths: ServerPaths, status: ServerStatus) -> EmbeddedServerError:
    if status is ServerStatus.LOADING:
        return EmbeddedServerError(
            f"The embedded server in {paths.state_dir} is still loading its data. Increase start_timeout_ms."
        )
    return EmbeddedServerError(
        f"The embedded server in {paths.state_dir} is not responding. Last lines of {paths.daemon_log}:"
        f"\n{logs.tail(paths.daemon_log)}"
    )


def _start_daemon(paths: ServerPaths, *, deadline: float, linger_ms: int) -> None:
    """Start a daemon and wait for its startup report.

    After a timeout the daemon keeps starting, and exits by itself if no client attaches.
    """
    since_bytes = logs.size_bytes(paths.daemon_log)
    line = _spawn_and_read_report(paths, deadline=deadline, linger_ms=linger_ms)
    if line is None:
        raise EmbeddedServerError(
            f"Timed out waiting for the embedded server in {paths.state_dir}. Increase start_timeout_ms or see"
            f" {paths.server_log}:\n{logs.tail(paths.server_log)}"
        )
    if not line:
        raise EmbeddedServerError(
            "The embedded server daemon exited during startup:\n" + logs.tail(paths.daemon_log, since_bytes=since_bytes)
        )
    report = json.loads(line)
    match report["outcome"]:
        # "taken" means that another daemon is already running, which serves this client just as well.
        case "ready" | "taken":
            return
        case _:
            raise EmbeddedServerError(report["text"])


def _spawn_and_read_report(paths: ServerPaths, *, deadline: float, linger_ms: int) -> bytes | None:
    """Return the daemon's report line, `b""` if it exited without one, or None on timeout."""
    with logs.open_log(paths.daemon_log) as log, _spawn(paths.state_dir, linger_ms, log) as process:
        assert process.stdout is not None
        return _read_line(process.stdout, deadline)


def _spawn(state_dir: Path, linger_ms: int, log: IO[bytes]) -> subprocess.Popen[bytes]:
    command = _command(state_dir, linger_ms)
    try:
        return subprocess.Popen(  # noqa: S603 - no untrusted input
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            cwd=state_dir,
            env=_environment(),
            start_new_session=True,
        )
    except OSError as error:
        raise EmbeddedServerError(f"Cannot start the embedded server daemon: {error}") from error


def _command(state_dir: Path, linger_ms: int) -> list[str]:
    if getattr(sys, "frozen", False) or not sys.executable:
        raise EmbeddedServerError(
            "The embedded server needs a Python interpreter, which frozen applications do not have."
            " Run `echomq server` or your own Valkey and set ECHOMQ_URL."
        )
    # -P prevents imports from the working directory, which is the state directory.
    module = "echomq.embedded.daemon"
    return [sys.executable, "-P", "-m", module, "--state-dir", str(state_dir), "--linger-ms", str(linger_ms)]


def _environment() -> dict[str, str]:
    # Pass on sys.path so that the daemon runs the same copy of echomq.
    entries = [os.path.abspath(entry) for entry in sys.path]  # noqa: PTH100 - "" means the working directory
    return {**os.environ, "PYTHONPATH": os.pathsep.join(entries)}


def _read_line(stream: IO[bytes], deadline: float) -> bytes | None:
    received = b""
    with selectors.DefaultSelector() as selector:
        selector.register(stream, selectors.EVENT_READ)
        while not received.endswith(b"\n"):
            if not selector.select(max(0.0, deadline - time.monotonic())):
                return None
            chunk = os.read(stream.fileno(), 65536)
            if not chunk:
                return b""
            received += chunk
    return received
