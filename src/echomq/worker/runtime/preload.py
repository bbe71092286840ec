"""Imports the application, and starts the fork server unless the import has left something that a fork would break."""

import contextlib
import fcntl
import os
import socket
import stat
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

from echomq.app import EchoMQ
from echomq.tasks.definition import TaskKind
from echomq.worker.execution.fork_server import ForkServer
from echomq.worker.execution.hooks import ProcessHooks
from echomq.worker.runtime.config import RuntimeConfig, StartMethod
from echomq.worker.runtime.loader import load_app
from echomq.worker.runtime.log_config import LOG


def preload(config: RuntimeConfig, private_fds: Sequence[int]) -> tuple[EchoMQ, ForkServer | None]:
    """Return the application, and the fork server unless task processes are to be fresh interpreters."""
    earlier_fds = _stateful_fds()
    app, method = load_app(config.app), config.start_method
    tasks = [task.definition for task in app.registry]
    tasks = [task for task in tasks if task.kind is TaskKind.PROCESS]
    if not tasks or method is StartMethod.SPAWN or (method is None and sys.platform == "darwin"):
        return app, None
    ProcessHooks(app.middleware).close_connections()
    if method is None and (fds := _stateful_fds() - earlier_fds):
        problem = f"forks would share what the import has left open: {', '.join(map(_describe, sorted(fds)))}"
    elif method is None and app.backend.sessions.node_lease().is_fixed:
        problem = "forks cannot enqueue jobs with a fixed `node_id`"
    else:
        try:
            server = ForkServer(config.app, private_fds)
        except (OSError, EOFError) as error:
            LOG.error("Failed to start the fork server, so each task process imports the application: %r", error)
            return app, None
        threads = [thread.name for thread in threading.enumerate()]
        if method is StartMethod.FORK or len(threads) <= len(server.thread_names):
            return app, server
        server.close()
        lost = sorted(set(threads) - set(server.thread_names))
        problem = f"forks would lack the threads that the import has started: {', '.join(lost)}"
    LOG.warning(
        "Each task process imports the application again, because %s."
        " Avoid that at import, or choose a --start-method.",
        problem,
    )
    return app, None


def _stateful_fds() -> set[int]:
    """Return the connections, and the files whose position matters. Logs and listening sockets can be shared."""
    found = set()
    for fd in [int(path.name) for path in Path("/dev/fd").glob("*")]:
        with contextlib.suppress(OSError):  # It was the directory itself, or is not connected.
            mode = os.fstat(fd).st_mode
            if stat.S_ISSOCK(mode):
                if _peer(fd) is not None:
                    found.add(fd)
            elif stat.S_ISREG(mode) and not fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_WRONLY | os.O_APPEND):
                found.add(fd)
    return found


def _peer(fd: int) -> object:
    """Return the remote address of a stream socket, or None for another socket. Raises `OSError` if there is none."""
    is_blocking = os.get_blocking(fd)
    sock = socket.socket(fileno=fd)
    try:
        return sock.getpeername() if sock.type == socket.SOCK_STREAM else None
    finally:
        os.set_blocking(sock.detach(), is_blocking)  # The constructor applies `socket.setdefaulttimeout`.


def _describe(fd: int) -> str:
    try:
        return f"a connection to {_peer(fd) or 'a local socket'}"
    except OSError:
        return os.path.realpath(f"/dev/fd/{fd}")
