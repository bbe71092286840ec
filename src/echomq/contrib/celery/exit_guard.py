"""Ends Celery's main process as soon as its sidecar dies.

The *sidecar* is the child process of `celery worker` that claims jobs and renews their leases. Without the sidecar, the
leases expire, and other workers take over jobs whose tasks are still running here.

No Python code can be relied on to notice the death. A solo or gevent task occupies the main thread, and any task can
hold the GIL. A worker that forks must have no threads. Celery's event loop stops during a reconnection or a warm
shutdown.

The kernel therefore does the work. The *guard* is one end of an idle socket pair, and the sidecar holds the only copy
of the other end. When the sidecar dies, its end closes, and the kernel sends `SIGIO` to the main process. The handler
of that signal is the C library's `_exit`. (`SIGKILL` would not end the first process of a container.) Celery's pool
processes die with their parent, as after any kill.
"""

import ctypes
import os
import signal
import socket
import sys

if sys.platform != "win32":
    import fcntl


def create() -> tuple[socket.socket, socket.socket]:
    """Return a guard for this process, and the end that only the sidecar may keep. Either process can arm the guard."""
    libc = ctypes.CDLL(None)
    libc.signal(signal.SIGIO, libc["_exit"])
    guard, sidecar_end = socket.socketpair()
    fcntl.fcntl(guard, fcntl.F_SETOWN, os.getpid())
    return guard, sidecar_end


def arm(guard_fd: int) -> None:
    """Have the guard's process exit when the other end is closed. Its exit code is the number of `SIGIO`."""
    fcntl.fcntl(guard_fd, fcntl.F_SETFL, os.O_ASYNC)


def disarm(guard_fd: int) -> None:
    """Let the sidecar exit alone."""
    fcntl.fcntl(guard_fd, fcntl.F_SETFL, 0)
