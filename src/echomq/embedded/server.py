"""Configure, start, adopt and stop the valkey-server process.

The daemon of the embedded server (echomq's private local Valkey) and the `echomq server` command both use this file. If
such a supervisor is killed, its server keeps running. The next supervisor then *adopts* the server: it connects to the
server and watches it, although the server is not its child process.

A data directory must have only one writer. `server.lock` is acquired before the server starts and inherited by it, so
the lock is released exactly when the server exits, even if every other process was killed.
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
from echomq.errors import EmbeddedServerError

UNRESPONSIVE_TIMEOUT_MS = 30_000
"""How long to wait for a server that is running but neither responding nor loading."""

SHUTDOWN_TIMEOUT_MS = 60_000
"""How long a server may take to save its data and exit."""


def default_modules() -> tuple[Path, ...]:
    """Return the native module's path, if it was built."""
    path = module_path()
    return () if path is None else (path,)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """Optional server settings. The server always listens on its Unix socket."""

    port: int = 0  # 0 disables TCP
    bind: tuple[str, ...] = ("127.0.0.1",)
    protected: bool = True  # False accepts remote clients without a password
    log_to_stderr: bool = False  # instead of server.log
    modules: tuple[Path, ...] = field(default_factory=default_modules)  # loaded in this order


def server_arguments(binary: Path, paths: ServerPaths, config: ServerConfig) -> Sequence[str]:
    """Build the server's command line. The server quotes arguments itself, so paths need no escaping.

    The append-only file is synced once per second, which bounds the loss on power failure. There is no memory limit,
    because evicting a key would lose a job.
    """
    settings: dict[str, Sequence[str]] = {
        "port": [str(config.port)],
        "bind": config.bind,
        "protected-mode": ["yes" if config.protected else "no"],
        "unixsocket": [str(paths.socket)],
        "unixsocketperm": ["700"],
        "dir": [str(paths.data)],
        "appendonly": ["yes"],
        "appendfsync": ["everysec"],
        "aof-load-truncated": ["yes"],
        "save": [""],
        "maxmemory": ["0"],
        "maxmemory-policy": ["noeviction"],
        "hash-max-listpack-value": ["1024"],  # Keeps the hash of each job in the compact encoding.
        "timeout": ["0"],
        "daemonize": ["no"],
        "pidfile": [str(paths.pid_file)],
        "loglevel": ["notice"],
        "logfile": ["" if config.log_to_stderr else str(paths.server_log)],
    }
    arguments = [str(binary)]
    for name, values in settings.items():
        arguments += [f"--{name}", *values]
    for module in config.modules:
        arguments += ["--loadmodule", str(module)]
    return arguments


@dataclass(frozen=True, slots=True, kw_only=True)
class RunningServer:
    """A running server, with an idle connection that detects its exit."""

    connection: ProbeConnection
    child: subprocess.Popen[bytes] | None  # None if the server was adopted
    warning: str | None = None  # set if the server could only start without its modules


def start_or_adopt(
    binary: Path,
    paths: ServerPaths,
    config: ServerConfig,
    *,
    is_stopping: Callable[[], bool],
    log_fd: int | None = None,
) -> RunningServer | None:
    """Start a server, or adopt the one that already uses this data directory and socket.

    Args:
        binary: The server executable.
        paths: The server's files.
        config: Settings for a new server. If its modules fail to load, it starts without them.
        is_stopping: Polled while waiting. Returning True aborts the start.
        log_fd: Receives the server's output instead of the log file.

    Returns:
        The ready server, or None if the start was aborted.

    Raises:
        EmbeddedServerError: The executable cannot be run, or the server failed to start or does not respond.
    """
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while not is_stopping():
        if lock := FileLock.try_acquire(paths.server_lock, shared=False):
            try:
                return _start_with_fallback(binary, paths, config, lock, is_stopping, log_fd)
            finally:
                lock.close()
        match server_status(paths.socket):
            case ServerStatus.READY:
                if connection := _try_connect(paths.socket):
                    return RunningServer(connection=connection, child=None)
            case ServerStatus.LOADING:
                deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
            case ServerStatus.ABSENT:
                _raise_if_unresponsive(deadline, paths)
        time.sleep(POLL_MS / 1000)
    return None


def has_unsaved_writes(server: RunningServer) -> bool:
    """Return whether acknowledged writes failed to reach the disk and would be lost on shutdown."""
    try:
        info = server.connection.call("INFO", "persistence")
    except OSError:
        return False
    return info_field(info, "aof_last_write_status") == "err"


def reconnect(server: RunningServer, paths: ServerPaths) -> RunningServer | None:
    """Replace a closed connection. Return None if the server has exited or stays unreachable."""
    server.connection.close()
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while (lock := FileLock.try_acquire(paths.server_lock, shared=False)) is None:
        if connection := _try_connect(paths.socket):
            return replace(server, connection=connection)
        if time.monotonic() >= deadline:
            return None
        time.sleep(POLL_MS / 1000)
    lock.close()
    if server.child is not None:
        server.child.wait()
    return None


def shut_down(server: RunningServer, paths: ServerPaths) -> str | None:
    """Shut the server down gracefully. Return None on success, or the reason for failure."""
    try:
        reply = server.connection.call("SHUTDOWN", timeout_ms=SHUTDOWN_TIMEOUT_MS)
    except TimeoutError:
        return f"SHUTDOWN timed out after {SHUTDOWN_TIMEOUT_MS} ms"
    except OSError:  # A successful SHUTDOWN has no reply. The server just closes the connection.
        reply = None
    if reply is not None:
        return str(reply)
    # The lock becomes free when the server exits. Unlike waiting for the child, this also works for an adopted server.
    deadline = time.monotonic() + SHUTDOWN_TIMEOUT_MS / 1000
    while (lock := FileLock.try_acquire(paths.server_lock, shared=False)) is None:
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


def _raise_if_unresponsive(deadline: float, paths: ServerPaths) -> None:
    if time.monotonic() < deadline:
        return
    try:
        process = f"process {paths.pid_file.read_text().strip()}"
    except OSError:
        process = "another process"
    raise EmbeddedServerError(
        f"{paths.data} is in use by {process}, which does not respond on {paths.socket}. If that is `echomq server`"
        " with a different --socket, set ECHOMQ_URL to its address. Otherwise stop it."
    )


class _EarlyExitError(EmbeddedServerError):
    """The server exited before its first reply. It loads modules during that time, so a module may be the cause."""


def _start_with_fallback(
    binary: Path,
    paths: ServerPaths,
    config: ServerConfig,
    lock: FileLock,
    is_stopping: Callable[[], bool],
    log_fd: int | None,
) -> RunningServer | None:
    """Start the server, retrying without modules if it exits early.

    The log may go to standard error, so retrying is the only reliable way to tell whether a module was the cause.
    """
    modules = [_loadable_module(module, paths.state_dir / "bin") for module in config.modules]
    try:
        arguments = server_arguments(binary, paths, replace(config, modules=tuple(modules)))
        return _start(arguments, paths, lock, is_stopping, log_fd)
    except _EarlyExitError:
        if not modules:
            raise
    server = _start(server_arguments(binary, paths, replace(config, modules=())), paths, lock, is_stopping, log_fd)
    return None if server is None else replace(server, warning=_fallback_warning(modules))


def _loadable_module(module: Path, bin_dir: Path) -> Path:
    try:
        return ensure_executable(module, bin_dir)
    except EmbeddedServerError:
        return module  # the server will log why it cannot load the file


def _fallback_warning(modules: Sequence[Path]) -> str:
    return (
        f"the server failed to start with the module {' and '.join(map(str, modules))} and is using the slower Lua"
        " scripts instead; see the server log. If the module was built for another platform, reinstall echomq from"
        " source on this machine (pip install --force-reinstall --no-cache-dir)"
    )


def _start(
    arguments: Sequence[str], paths: ServerPaths, lock: FileLock, is_stopping: Callable[[], bool], log_fd: int | None
) -> RunningServer | None:
    _check_socket_unused(paths.socket)
    logs.rotate(paths.server_log)
    since_bytes = logs.size_bytes(paths.server_log)
    child = _spawn(arguments, paths, lock, log_fd)
    try:
        result = _wait_until_ready(child, paths.socket, is_stopping)
    except BaseException:
        _terminate(child)
        raise
    if isinstance(result, ProbeConnection):
        return RunningServer(connection=result, child=child)
    was_running = child.poll() is None
    _terminate(child)
    if is_stopping():
        return None
    error_type = _EarlyExitError if result is ServerStatus.ABSENT and not was_running else EmbeddedServerError
    if log_fd is not None:
        raise error_type("The server did not start. See its log output above.")
    log_tail = logs.tail(paths.server_log, since_bytes=since_bytes)
    if was_running:
        raise EmbeddedServerError(
            f"The embedded server did not respond within {UNRESPONSIVE_TIMEOUT_MS} ms and was stopped.\n{log_tail}"
        )
    raise error_type(logs.describe_start_failure(log_tail, data=paths.data, exit_code=child.returncode))


def _check_socket_unused(socket: Path) -> None:
    # The server would delete whatever is at this path.
    if socket.exists() and not socket.is_socket():
        raise EmbeddedServerError(f"{socket} exists and is not a socket. Move it or choose another path.")
    if server_status(socket) is not ServerStatus.ABSENT:
        raise EmbeddedServerError(f"Another server is listening on {socket}. Stop it or choose another path.")


def _spawn(arguments: Sequence[str], paths: ServerPaths, lock: FileLock, log_fd: int | None) -> subprocess.Popen[bytes]:
    # Use a new session, so that Ctrl-C reaches only the supervisor, which then shuts the server down gracefully.
    with logs.open_log(paths.server_log) as log:
        try:
            return subprocess.Popen(  # noqa: S603 - no untrusted input
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=log if log_fd is None else log_fd,
                stderr=subprocess.STDOUT,
                cwd=paths.state_dir,
                pass_fds=(lock.fileno(),),
                start_new_session=True,
                umask=0o077,
            )
        except OSError as error:
            raise EmbeddedServerError(
                f"Cannot run {arguments[0]} ({error}). Run your own Valkey and set ECHOMQ_URL."
            ) from error


def _wait_until_ready(
    child: subprocess.Popen[bytes], socket: Path, is_stopping: Callable[[], bool]
) -> ProbeConnection | ServerStatus:
    """Poll until the server is ready and connect, or return the last status it reported. Loading has no time limit."""
    last_status = ServerStatus.ABSENT
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
    while child.poll() is None and not is_stopping() and time.monotonic() < deadline:
        match server_status(socket):
            case ServerStatus.READY:
                last_status = ServerStatus.READY
                if connection := _try_connect(socket):
                    return connection
            case ServerStatus.LOADING:
                last_status = ServerStatus.LOADING
                deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT_MS / 1000
            case ServerStatus.ABSENT:
                pass
        time.sleep(POLL_MS / 1000)
    return last_status


def _try_connect(socket: Path) -> ProbeConnection | None:
    try:
        return ProbeConnection.open(socket)
    except OSError:
        return None  # it exited after the status check


def _terminate(child: subprocess.Popen[bytes]) -> None:
    # SIGTERM lets the server save its data.
    child.terminate()
    try:
        child.wait(timeout=SHUTDOWN_TIMEOUT_MS / 1000)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
