"""Joining the embedded server, and leaving it: the side of the clients.

Joining takes a share of `clients.lock` first, which keeps the server from going away, then makes sure that a keeper lives
(the one who gets `start.lock` starts it, the others wait) and that the server answers.

Starts the keeper as a process of its own and waits for what it says.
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
from echomq.errors import EchoMQError, EmbeddedServerError, EmbeddedUnavailableError, InvalidOptionError

__all__ = ["LINGER_MS", "START_TIMEOUT_MS", "EmbeddedServer", "acquire", "start_daemon"]


def start_daemon(layout: ServerPaths, *, deadline: float, linger_ms: int) -> None:
    """Start a keeper and return when its server is ready, or when another keeper turned out to live.

    Raises `EmbeddedServerError` or `EmbeddedUnavailableError` as the keeper says, or when it says nothing until `deadline` (on
    `time.monotonic`); it then goes on, and leaves when nobody has come.
    """
    since_bytes = logs.size_bytes(layout.daemon_log)
    answer = _run(layout, deadline=deadline, linger_ms=linger_ms)
    if answer is None:
        raise EmbeddedServerError(
            f"the embedded server in {layout.state_dir} was not ready in time: give it more with start_timeout_ms, or look"
            f" at {layout.server_log}\n{logs.tail(layout.server_log)}"
        )
    if not answer:
        raise EmbeddedServerError(
            f"the keeper of the embedded server ended at once\n{logs.tail(layout.daemon_log, since_bytes=since_bytes)}"
        )
    told = json.loads(answer)
    match told["outcome"]:
        case "ready" | "taken":
            return
        case "unavailable":
            raise EmbeddedUnavailableError(told["text"])
        case _:
            raise EmbeddedServerError(told["text"])


def _run(layout: ServerPaths, *, deadline: float, linger_ms: int) -> bytes | None:
    """Return the keeper's line, empty when it died without one, None when the time is up."""
    with logs.open_log(layout.daemon_log) as log, _spawn(layout.state_dir, linger_ms, log) as process:
        assert process.stdout is not None
        return _read_line(process.stdout, deadline)


def _spawn(home: Path, linger_ms: int, log: IO[bytes]) -> subprocess.Popen[bytes]:
    command = _command(home, linger_ms)
    try:
        return subprocess.Popen(  # noqa: S603 - our own program
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            cwd=home,
            env=_environment(),
            start_new_session=True,
        )
    except OSError as error:
        raise EmbeddedServerError(f"the keeper of the embedded server cannot be started ({error})") from error


def _command(home: Path, linger_ms: int) -> list[str]:
    if getattr(sys, "frozen", False) or not sys.executable:
        raise EmbeddedUnavailableError(
            "the embedded server needs a Python interpreter to run its keeper, and this program is packed without one:"
            " start `echomq server` or a Valkey yourself and give its address in ECHOMQ_URL"
        )
    # -P: the working directory, which is the state directory, is no place to import from.
    module = "echomq.embedded.daemon"
    return [sys.executable, "-P", "-m", module, "--home", str(home), "--linger-ms", str(linger_ms)]


def _environment() -> dict[str, str]:
    # Nothing is read from it here. It is handed on, with the places this process imports from, however it got them.
    places = [os.path.abspath(place) for place in sys.path]  # noqa: PTH100 - "" means the working directory
    return {**os.environ, "PYTHONPATH": os.pathsep.join(places)}


def _read_line(stream: IO[bytes], deadline: float) -> bytes | None:
    received = b""
    with selectors.DefaultSelector() as selector:
        selector.register(stream, selectors.EVENT_READ)
        while not received.endswith(b"\n"):
            if not selector.select(max(0.0, deadline - time.monotonic())):
                return None
            piece = os.read(stream.fileno(), 65536)
            if not piece:
                return b""
            received += piece
    return received


START_TIMEOUT_MS = 60_000
"""How long to wait for the server; starting takes a fraction of a second, loading much data longer."""

LINGER_MS = 3_000
"""How long the server outlives its last user at least, so that short commands in a row share one server."""

_MIN_LINGER_MS = 50
_CLOSE_TIMEOUT_MS = 5_000


class EmbeddedServer:
    """A share in the embedded server, which runs as long as anybody holds one.

    Close it when the last connection to the server is closed, or use it as a context manager. A process that ends in
    any way gives up its share too. A forked child shares its parent's: the server stays until both have closed or
    ended.
    """

    __slots__ = ("_layout", "_linger_ms", "_users")

    def __init__(self, layout: ServerPaths, users: FileLock, *, linger_ms: int) -> None:
        self._layout = layout
        self._users: FileLock | None = users
        self._linger_ms = linger_ms

    @property
    def state_dir(self) -> Path:
        """The state directory."""
        return self._layout.state_dir

    @property
    def socket_path(self) -> Path:
        """Where the server listens."""
        return self._layout.socket

    @property
    def url(self) -> str:
        """The address of the server, `unix:///…`, percent-encoded."""
        return socket_url(self._layout.socket)

    def close(self) -> None:
        """Give up the share. Safe to repeat. The server stops by itself when nobody has used it for the linger time."""
        users, self._users = self._users, None
        if users is None:
            return
        try:
            users.touch()
            _replace_dead_daemon(self._layout, self._linger_ms)
        finally:
            users.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<EmbeddedServer {self.url}{' closed' if self._users is None else ''}>"


def acquire(state_dir: Path, *, start_timeout_ms: int = START_TIMEOUT_MS, linger_ms: int = LINGER_MS) -> EmbeddedServer:
    """Start or join the embedded server of this user and return a share in it. Blocks; in a loop, use a thread.

    All processes with the same `state_dir` get the same server. `linger_ms` counts for whoever starts it. Raises
    `EmbeddedUnavailableError` when this platform or installation has no server, and `EmbeddedServerError` when it did not start
    within `start_timeout_ms` or not at all, with the end of its log. Both are safe to repeat.
    """
    if linger_ms < _MIN_LINGER_MS:
        raise InvalidOptionError("linger_ms", linger_ms, f"{_MIN_LINGER_MS} or more")
    if start_timeout_ms <= 0:
        raise InvalidOptionError("start_timeout_ms", start_timeout_ms, "1 or more")
    binaries.require_package()
    layout = ServerPaths.for_state_dir(state_dir)
    layout.prepare()
    deadline = time.monotonic() + start_timeout_ms / 1000
    users = FileLock.acquire(layout.clients_lock, shared=True, deadline=deadline)
    if users is None:
        raise EmbeddedServerError(
            f"the embedded server in {layout.state_dir} is shutting down and did not end within {start_timeout_ms} ms: look"
            f" at {layout.daemon_log}"
        )
    try:
        users.touch()
        _wait_for_server(layout, deadline, linger_ms)
        return EmbeddedServer(layout, users, linger_ms=linger_ms)
    except BaseException:
        users.close()
        raise


def _wait_for_server(layout: ServerPaths, deadline: float, linger_ms: int) -> None:
    while True:
        if is_held(layout.daemon_lock):
            if (found := server_status(layout.socket)) is ServerStatus.READY:
                return
        else:
            found = ServerStatus.ABSENT
            _start_once(layout, deadline, linger_ms)
        if time.monotonic() >= deadline:
            raise _timeout_error(layout, found)
        time.sleep(POLL_MS / 1000)


def _start_once(layout: ServerPaths, deadline: float, linger_ms: int) -> None:
    """Start a keeper, unless somebody else is about to."""
    start = FileLock.try_acquire(layout.start_lock, shared=False)
    if start is None:
        return
    try:
        if not is_held(layout.daemon_lock):
            start_daemon(layout, deadline=deadline, linger_ms=linger_ms)
    finally:
        # Explicitly, for a child that another thread forked in the meantime holds a share.
        try:
            start.release()
        except BaseException:  # a signal handler has raised, and nobody else could start a keeper
            start.release()
            raise


def _replace_dead_daemon(layout: ServerPaths, linger_ms: int) -> None:
    # If the keeper was killed, the server would outlive its last user for ever. Without a server nothing is to be done.
    try:
        if not is_held(layout.daemon_lock) and server_status(layout.socket) is not ServerStatus.ABSENT:
            _start_once(layout, time.monotonic() + _CLOSE_TIMEOUT_MS / 1000, linger_ms)
    except EchoMQError as error:
        logs.append(layout.daemon_log, f"no keeper could be left behind: {error}")


def _timeout_error(layout: ServerPaths, found: ServerStatus) -> EmbeddedServerError:
    if found is ServerStatus.LOADING:
        return EmbeddedServerError(
            f"the embedded server in {layout.state_dir} is still loading its data: give it more time with start_timeout_ms"
        )
    return EmbeddedServerError(
        f"the embedded server in {layout.state_dir} does not answer; the end of {layout.daemon_log}:"
        f"\n{logs.tail(layout.daemon_log)}"
    )
