"""The `echomq server` command, which runs the embedded server in the foreground.

The *embedded server* is the local Valkey server that applications use when they have no URL. Normally the first client
starts a background *daemon*, which runs that server and stops it once it is unused. This command takes the daemon's
place, and keeps the server running until it gets a stop signal.

Two file locks coordinate the processes. The process that runs the server holds the *daemon lock* exclusively, and each
client holds the *clients lock* in shared mode. If a daemon is already running, the command waits for that daemon to
stop, but gives up if the server still has clients.
"""

import contextlib
import os
from pathlib import Path
from typing import Annotated, Final

import typer

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.cli.base import port_option
from echomq.cli.output import discard_stdout, notice
from echomq.embedded.binaries import find_server, require_platform
from echomq.embedded.daemon import StopSignal, WakeReason
from echomq.embedded.locks import FileLock
from echomq.embedded.paths import ServerPaths, default_state_dir, socket_url
from echomq.embedded.server import RunningServer, ServerConfig, has_unsaved_writes, reconnect, shut_down, start_or_adopt
from echomq.errors import EmbeddedServerError, InvalidOptionError, ValidationError

EXAMPLES: Final = ("echomq server", "echomq server --port 6379 --data-dir /var/lib/echomq")

_DEFAULT_BIND: Final = "127.0.0.1"
_MAX_PORT: Final = 65_535
_LOCK_TIMEOUT_S: Final = 1.0  # Clients hold the daemon lock briefly to test it.
_BUSY_TIMEOUT_S: Final = 1.0  # How long to wait for clients to leave. A short CLI command finishes in this time.
# A daemon checks for clients periodically, and stops two to three periods after the last client has left.
_IDLE_TIMEOUT_S: Final = 15.0
_LOCK_POLL_INTERVAL_MS: Final = 50


def server(
    *,
    port: Annotated[int | None, port_option("ECHOMQ_PORT", "Also listen on this TCP port.")] = None,
    bind: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_BIND",
            help="Space-separated addresses for --port. Defaults to 127.0.0.1. The server has no password.",
        ),
    ] = None,
    socket: Annotated[Path | None, typer.Option(envvar="ECHOMQ_SOCKET", help="Path of the Unix socket.")] = None,
    data_dir: Annotated[
        Path | None, typer.Option(envvar="ECHOMQ_DATA_DIR", help="Store data here instead of in $ECHOMQ_HOME.")
    ] = None,
) -> None:
    """Run the embedded server in the foreground.

    Prints the server's URLs once it is ready, and runs until SIGTERM or Ctrl-C. Without --data-dir, applications that
    have no URL configured connect to it automatically.
    """
    config = _build_config(port, bind)
    require_platform()
    if data_dir is None:
        paths = ServerPaths.for_state_dir(default_state_dir(os.environ), socket=socket)
    else:
        paths = ServerPaths.for_data_dir(data_dir, socket=socket)
    if bind not in (None, _DEFAULT_BIND):
        notice(f"warning: there is no password, so anyone who can reach {bind} port {port} can read and write all jobs")

    paths.prepare()
    executable = find_server(paths.state_dir / "bin")
    with StopSignal() as stop:
        # Holding the daemon lock stops clients from starting a second server for this directory.
        lock = FileLock.acquire(paths.daemon_lock, shared=False, deadline=SYSTEM_CLOCK.monotonic() + _LOCK_TIMEOUT_S)
        lock = lock or _wait_for_daemon_exit(paths, stop)
        if lock is not None:
            with contextlib.closing(lock):
                _serve(executable, paths, config, stop)


def _build_config(port: int | None, bind: str | None) -> ServerConfig:
    if port is None:
        if bind is not None:
            raise ValidationError("--bind requires --port")
        return ServerConfig(log_to_stderr=True)
    if not 1 <= port <= _MAX_PORT:
        raise InvalidOptionError("--port", port, f"between 1 and {_MAX_PORT}")
    addresses = tuple((_DEFAULT_BIND if bind is None else bind).split())
    if not addresses:
        raise InvalidOptionError("--bind", bind, "a space-separated list of local addresses")
    return ServerConfig(port=port, bind=addresses, protected=bind is None, log_to_stderr=True)


def _wait_for_daemon_exit(paths: ServerPaths, stop: StopSignal) -> FileLock | None:
    """Wait for an idle embedded server to stop and take over its lock. Return None if interrupted by a signal."""
    conflict = f"a server for {paths.data} is already running on {paths.socket}"
    if not paths.private:  # Only the server in the user's state directory stops when idle.
        raise EmbeddedServerError(f"{conflict}; stop it or use another --data-dir")
    notice(f"{conflict}; waiting for it to stop")
    last_idle = last_busy = SYSTEM_CLOCK.monotonic()
    while not stop.is_set:
        if lock := FileLock.try_acquire(paths.daemon_lock, shared=False):
            return lock
        now = SYSTEM_CLOCK.monotonic()
        if _has_clients(paths):
            last_busy = now
        else:
            last_idle = now
        if now - last_idle > _BUSY_TIMEOUT_S:
            raise EmbeddedServerError("the running server is in use; stop its clients or use another --data-dir")
        if now - last_busy > _IDLE_TIMEOUT_S:
            raise EmbeddedServerError(
                "the running server did not stop. It belongs to another `echomq server`, or a non-echomq client is"
                " connected; stop that process or use another --data-dir"
            )
        stop.wait(None, timeout_ms=_LOCK_POLL_INTERVAL_MS)
    return None


def _has_clients(paths: ServerPaths) -> bool:
    """Return whether any client holds the clients lock.

    If the lock can be taken exclusively, nobody holds it. If it can only be shared, clients hold it. If it cannot be
    taken at all, a daemon holds it exclusively while shutting down, so there are no clients.
    """
    if exclusive := FileLock.try_acquire(paths.clients_lock, shared=False):
        exclusive.close()
        return False
    if shared := FileLock.try_acquire(paths.clients_lock, shared=True):
        shared.close()
        return True
    return False


def _serve(executable: Path, paths: ServerPaths, config: ServerConfig, stop: StopSignal) -> None:
    running = _start(executable, paths, config, stop)
    if running is None:
        return
    if running.warning is not None:
        notice(f"warning: {running.warning}")
    _print_urls(paths, config)

    while (reason := stop.wait(running.connection, timeout_ms=None)) is not WakeReason.STOP:
        if reason is WakeReason.DISCONNECTED:
            running = reconnect(running, paths)
            if running is None:
                raise EmbeddedServerError("the server exited unexpectedly; see its log")

    # Ask before the shutdown, while the server can still answer.
    loses_writes = has_unsaved_writes(running)
    if error := shut_down(running, paths):
        raise EmbeddedServerError(f"the server failed to shut down and is still running: {error}")
    if loses_writes:
        raise EmbeddedServerError(f"recent writes were lost: the server could not write to {paths.data}; see its log")


def _start(executable: Path, paths: ServerPaths, config: ServerConfig, stop: StopSignal) -> RunningServer | None:
    log_fd = _stderr_fd()
    running = start_or_adopt(executable, paths, config, is_stopping=lambda: stop.is_set, log_fd=log_fd)
    if running is None or running.child is not None:
        return running
    # The server is not a child of this process: it was left running when its parent was killed. Restart the server,
    # because its settings may differ from the requested ones.
    if error := shut_down(running, paths):
        raise EmbeddedServerError(f"cannot stop the orphaned server on {paths.socket}: {error}")
    return start_or_adopt(executable, paths, config, is_stopping=lambda: stop.is_set, log_fd=log_fd)


def _print_urls(paths: ServerPaths, config: ServerConfig) -> None:
    urls = [socket_url(paths.socket)]
    if config.port:
        # In Valkey's `bind` setting, a leading `-` marks an address that may be unavailable.
        host = config.bind[0].lstrip("-")
        if host == "*":
            host = _DEFAULT_BIND
        elif ":" in host:
            host = f"[{host}]"
        urls.append(f"valkey://{host}:{config.port}")
    try:
        print(*urls, flush=True)
    except OSError:
        discard_stdout()  # Keep serving even if nothing reads the output.


def _stderr_fd() -> int:
    """Return the stderr descriptor, or the null device if stderr is closed."""
    try:
        os.fstat(2)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY)
    return 2
