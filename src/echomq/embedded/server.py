"""Starts a valkey-server, or takes over one that runs already, and stops it without losing anything.

The invariant is that one data directory has one writer. The server process itself holds `data/server.lock`: the lock is
taken before it starts and handed to it as an open file, so the lock ends exactly when the process does, whoever
started it and however it ends. A new server is only started with that lock in hand.

The settings of a server that echomq starts, as command line arguments.
"""

import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from echomq.embedded import logs
from echomq.embedded.binaries import ensure_executable, module_path
from echomq.embedded.locks import POLL_MS, FileLock
from echomq.embedded.paths import ServerPaths
from echomq.embedded.probe import ProbeConnection, ServerStatus, info_field, server_status
from echomq.errors import EmbeddedServerError, EmbeddedUnavailableError

__all__ = [
    "SHUTDOWN_TIMEOUT_MS",
    "UNRESPONSIVE_TIMEOUT_MS",
    "RunningServer",
    "ServerConfig",
    "default_modules",
    "has_unsaved_writes",
    "reconnect",
    "server_arguments",
    "shut_down",
    "start_or_adopt",
]


def default_modules() -> tuple[Path, ...]:
    """Return the modules that every server of ours loads: echomq's, where it was built."""
    path = module_path()
    return () if path is None else (path,)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """Where a server listens beside its unix socket, and what it loads."""

    port: int = 0  # 0: no TCP at all
    bind: tuple[str, ...] = ("127.0.0.1",)
    protected: bool = True  # False: clients from other machines are let in without a password
    log_to_stderr: bool = False  # False: to the log file
    modules: tuple[Path, ...] = field(default_factory=default_modules)  # loaded in this order


def server_arguments(binary: Path, layout: ServerPaths, listen: ServerConfig) -> Sequence[str]:
    """Return the whole command line. The server quotes each argument itself, so any path will do.

    Every write goes to the append-only file before it is answered, and the file is flushed to disk once a second. A
    crash of the machine costs about that second. A crash of the server alone costs only what it answered while such a
    flush was going on (milliseconds, two seconds at most), since those writes wait for its end. There is no memory
    limit: evicting a key would lose a job.
    """
    settings: dict[str, Sequence[str]] = {
        "port": [str(listen.port)],
        "bind": listen.bind,
        "protected-mode": ["yes" if listen.protected else "no"],
        "unixsocket": [str(layout.socket)],
        "unixsocketperm": ["700"],
        "dir": [str(layout.data)],
        "appendonly": ["yes"],
        "appendfsync": ["everysec"],
        "aof-load-truncated": ["yes"],
        "save": [""],
        "maxmemory": ["0"],
        "maxmemory-policy": ["noeviction"],
        "timeout": ["0"],
        "daemonize": ["no"],
        "pidfile": [str(layout.pid_file)],
        "loglevel": ["notice"],
        "logfile": ["" if listen.log_to_stderr else str(layout.server_log)],
    }
    arguments = [str(binary)]
    for name, values in settings.items():
        arguments += [f"--{name}", *values]
    for module in listen.modules:
        arguments += ["--loadmodule", str(module)]
    return arguments


UNRESPONSIVE_TIMEOUT_MS = 30_000
"""How long a server may neither answer, nor say that it is loading, nor exit."""

SHUTDOWN_TIMEOUT_MS = 60_000
"""How long a server may take to write out its data and exit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningServer:
    """A running server: an idle connection that ends when it does, and the process if it is ours."""

    connection: ProbeConnection
    child: subprocess.Popen[bytes] | None  # None: another process started it
    warning: str | None = None  # a sentence, when it started only without its modules


def start_or_adopt(
    binary: Path,
    layout: ServerPaths,
    listen: ServerConfig,
    *,
    is_stopping: Callable[[], bool],
    log_fd: int | None = None,
) -> RunningServer | None:
    """Return a server that takes commands; None when `is_stopping` became true first, and then none was left running.

    A server that already writes this data and answers on this socket is taken over. One that ends over its modules is
    started without them, and `RunningServer.lacks` says so. `log_fd` receives what the server prints. Raises `EmbeddedServerError`
    or `EmbeddedUnavailableError` with one sentence and the end of the log.
    """
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while not is_stopping():
        if lock := FileLock.try_acquire(layout.server_lock, shared=False):
            try:
                return _start_with_fallback(binary, layout, listen, lock, is_stopping, log_fd)
            finally:
                lock.close()
        match server_status(layout.socket):
            case ServerStatus.READY:
                if link := _try_connect(layout.socket):
                    return RunningServer(connection=link, child=None)
            case ServerStatus.LOADING:
                deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
            case ServerStatus.ABSENT:
                _raise_if_unresponsive(deadline, layout)
        time.sleep(POLL_MS / 1000)
    return None


def has_unsaved_writes(server: RunningServer) -> bool:
    """Tell whether the server holds answered writes that it could not write to disk; they would end with it."""
    try:
        report = server.connection.call("INFO", "persistence")
    except OSError:
        return False
    return info_field(report, "aof_last_write_status") == "err"


def reconnect(server: RunningServer, layout: ServerPaths) -> RunningServer | None:
    """Return the server with a new connection if only the connection has ended, None if the process has."""
    server.connection.close()
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while (lock := FileLock.try_acquire(layout.server_lock, shared=False)) is None:
        if link := _try_connect(layout.socket):
            return replace(server, connection=link)
        if time.monotonic() >= deadline:
            return None
        time.sleep(POLL_MS / 1000)
    lock.close()
    if server.child is not None:
        server.child.wait()
    return None


def shut_down(server: RunningServer, layout: ServerPaths) -> str | None:
    """Stop a server after it has written and flushed everything; return None, or why it goes on running."""
    try:
        reply = server.connection.call("SHUTDOWN", timeout_ms=SHUTDOWN_TIMEOUT_MS)
    except TimeoutError:
        return f"no end within {SHUTDOWN_TIMEOUT_MS} ms"
    except OSError:
        reply = None
    if reply is not None:
        return str(reply)
    # The lock tells the end of a process that is not our child, too.
    deadline = time.monotonic() + SHUTDOWN_TIMEOUT_MS / 1000
    while (lock := FileLock.try_acquire(layout.server_lock, shared=False)) is None:
        if time.monotonic() >= deadline:
            return f"the process did not exit within {SHUTDOWN_TIMEOUT_MS} ms"
        if server.child is not None:
            server.child.poll()
        time.sleep(POLL_MS / 1000)
    lock.close()
    if server.child is not None:
        server.child.wait()
    server.connection.close()
    return None


def _raise_if_unresponsive(deadline: float, layout: ServerPaths) -> None:
    if time.monotonic() < deadline:
        return
    try:
        process = f"process {layout.pid_file.read_text().strip()}"
    except OSError:
        process = "another process"
    raise EmbeddedServerError(
        f"{process} writes the data in {layout.data} and does not answer on {layout.socket}: if it is an"
        " `echomq server` with another --socket, give its address in ECHOMQ_URL, otherwise stop it"
    )


class _EarlyExitError(EmbeddedServerError):
    """The server ended before it answered at all. It loads its modules in that time, and no data yet."""


def _start_with_fallback(
    binary: Path,
    layout: ServerPaths,
    listen: ServerConfig,
    lock: FileLock,
    is_stopping: Callable[[], bool],
    log_fd: int | None,
) -> RunningServer | None:
    """Start the server with its modules, or without them where it does not start otherwise: scripts do the same.

    Its log need not be ours to read, so whether the modules were the reason is found out by leaving them out.
    """
    modules = [_loadable_module(module, layout.state_dir / "bin") for module in listen.modules]
    try:
        arguments = server_arguments(binary, layout, replace(listen, modules=tuple(modules)))
        return _start(arguments, layout, lock, is_stopping, log_fd)
    except _EarlyExitError:
        if not modules:
            raise
    server = _start(server_arguments(binary, layout, replace(listen, modules=())), layout, lock, is_stopping, log_fd)
    return None if server is None else replace(server, warning=_fallback_warning(modules))


def _loadable_module(module: Path, bin_dir: Path) -> Path:
    try:
        return ensure_executable(module, bin_dir)
    except EmbeddedServerError:
        return module  # the server refuses it, and says why in its log


def _fallback_warning(modules: Sequence[Path]) -> str:
    return (
        f"the server did not start with the module {' and '.join(map(str, modules))} and runs without it, so everything"
        " goes by scripts, which cost it more time; its log says why. Most often the module was built for another"
        " machine: install echomq once more, from its sources, on this one (pip install --force-reinstall"
        " --no-cache-dir)"
    )


def _start(
    arguments: Sequence[str], layout: ServerPaths, lock: FileLock, is_stopping: Callable[[], bool], log_fd: int | None
) -> RunningServer | None:
    _check_socket_unused(layout.socket)
    logs.rotate(layout.server_log)
    since_bytes = logs.size_bytes(layout.server_log)
    child = _spawn(arguments, layout, lock, log_fd)
    try:
        found = _wait_until_ready(child, layout.socket, is_stopping)
    except BaseException:
        _terminate(child)
        raise
    if isinstance(found, ProbeConnection):
        return RunningServer(connection=found, child=child)
    was_running = child.poll() is None
    _terminate(child)
    if is_stopping():
        return None
    failed = _EarlyExitError if found is ServerStatus.ABSENT and not was_running else EmbeddedServerError
    if log_fd is not None:
        raise failed("the server did not start: its log, which stands above, says why")
    end_of_log = logs.tail(layout.server_log, since_bytes=since_bytes)
    if was_running:
        raise EmbeddedServerError(
            f"the embedded server was silent for {UNRESPONSIVE_TIMEOUT_MS} ms and was stopped\n{end_of_log}"
        )
    raise failed(logs.describe_start_failure(end_of_log, data=layout.data, exit_code=child.returncode))


def _check_socket_unused(socket: Path) -> None:
    # The server removes whatever stands at its socket's path, so that path is checked before it starts.
    if socket.exists() and not socket.is_socket():
        raise EmbeddedServerError(f"{socket} is a file and no socket: move it away or choose another path")
    if server_status(socket) is not ServerStatus.ABSENT:
        raise EmbeddedServerError(f"another server listens on {socket} already: stop it or choose another path")


def _spawn(
    arguments: Sequence[str], layout: ServerPaths, lock: FileLock, log_fd: int | None
) -> subprocess.Popen[bytes]:
    # A session of its own: Ctrl-C in a terminal ends the watcher, which then stops the server in good order.
    with logs.open_log(layout.server_log) as log:
        try:
            return subprocess.Popen(  # noqa: S603 - the arguments are ours
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=log if log_fd is None else log_fd,
                stderr=subprocess.STDOUT,
                cwd=layout.state_dir,
                pass_fds=(lock.fileno(),),
                start_new_session=True,
                umask=0o077,
            )
        except OSError as error:
            raise EmbeddedUnavailableError(
                f"{arguments[0]} cannot be run here ({error}): start a Valkey yourself and give its address in"
                " ECHOMQ_URL"
            ) from error


def _wait_until_ready(
    child: subprocess.Popen[bytes], socket: Path, is_stopping: Callable[[], bool]
) -> ProbeConnection | ServerStatus:
    """Return a connection to the server, or how far it came: `ABSENT` when it never answered."""
    # The server tells nobody that it is ready, so its socket is tried. Loading may take as long as the data needs.
    furthest = ServerStatus.ABSENT
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while child.poll() is None and not is_stopping() and time.monotonic() < deadline:
        match server_status(socket):
            case ServerStatus.READY:
                furthest = ServerStatus.READY
                if link := _try_connect(socket):
                    return link
            case ServerStatus.LOADING:
                furthest = ServerStatus.LOADING
                deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
            case ServerStatus.ABSENT:
                pass
        time.sleep(POLL_MS / 1000)
    return furthest


def _try_connect(socket: Path) -> ProbeConnection | None:
    try:
        return ProbeConnection.open(socket)
    except OSError:
        return None  # it ended between the look and this


def _terminate(child: subprocess.Popen[bytes]) -> None:
    # SIGTERM first: the server writes its data out. One that does not react is killed.
    child.terminate()
    try:
        child.wait(timeout=SHUTDOWN_TIMEOUT_MS / 1000)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
