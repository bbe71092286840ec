"""The fork server of `--preload`: a copy of a worker process that has just imported the application.

It forks the task processes. The worker cannot do that itself, because its threads may hold locks and its connections
would be shared. A request is one byte with the new process's file descriptors. The last is a socket for its status: the
process reports there that it is running, and the server, as its parent, how it has ended. Task processes do not
otherwise need the server, so their jobs survive it.
"""

import asyncio
import contextlib
import gc
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import traceback
import weakref
from collections.abc import Iterator, Sequence
from typing import IO, Final, NamedTuple

import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.signals import block_signals
from echomq.processes import process_main
from echomq.processes.subprocesses import SETUP_HOOK_VARIABLE, kill_session, open_child_channels

UNKNOWN_RETURNCODE: Final = 256
"""Stands for the return code of a process that is running, or that has outlived the server."""

_STATUS: Final = struct.Struct("ii")  # The pid and the return code.
_FDS_PER_REQUEST: Final = 4
_FORK_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.005


class TaskProcessExit(SystemExit):
    """Ends a forked task process. It must reach the interpreter, which then exits like any other."""


class _ForkedProcess:
    """The part of `Popen` that the pool uses, for a child of the server."""

    def __init__(self, pid: int, status: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status = status

    def poll(self) -> int | None:
        if self.returncode is None:
            with contextlib.suppress(BlockingIOError):
                if data := self._status.recv(_STATUS.size):
                    self.returncode = _STATUS.unpack(data)[1]
                elif _is_running(self.pid):  # The server has died.
                    return None
                else:
                    kill_session(self.pid)
                    self.returncode = UNKNOWN_RETURNCODE
                self._status.close()
        return self.returncode

    def wait(self, timeout: float = _FORK_TIMEOUT_S) -> int:
        deadline = SYSTEM_CLOCK.monotonic() + timeout
        while (returncode := self.poll()) is None:
            if SYSTEM_CLOCK.monotonic() > deadline:
                raise subprocess.TimeoutExpired(process_main.PROCESS_MARKER, timeout)
            SYSTEM_CLOCK.sleep(_POLL_INTERVAL_S)
        return returncode

    def kill(self) -> None:
        if self.poll() is None:
            kill_session(self.pid)


class ForkedChild(NamedTuple):
    """A forked task process, with the attributes of a `ChildInterpreter`."""

    popen: _ForkedProcess
    socket: socket.socket
    liveness_pipe: IO[bytes]


class ForkServer:
    """Starts the server, and is the worker's handle on it. Create it before starting any thread or event loop.

    Args:
        app_target: The `module:attribute` of the application, which must have been imported.
        close_fds: File descriptors that must stay private to this process.

    Raises:
        OSError: The system is out of resources.
        TaskProcessExit: This is a task process, which has run its jobs.
    """

    def __init__(self, app_target: str, close_fds: Sequence[int]) -> None:
        for stream in (sys.stdout, sys.stderr):  # Otherwise every process would write the buffered data again.
            with contextlib.suppress(Exception):  # It is closed, or the application has replaced it.
                stream.flush()
        gc.freeze()  # A collection writes to every object, which would copy the shared memory.
        self._socket, requests = socket.socketpair()
        with requests, block_signals():  # The server never unblocks them. It exits when the worker does.
            self._pid = os.fork()
            if not self._pid:
                with _exit_afterwards():
                    for fd in (self._socket.detach(), *close_fds):
                        os.close(fd)
                    _Server(requests, app_target).serve()
        self._has_exited = False
        self._socket.settimeout(0)
        self._lock = asyncio.Lock()  # The system limits the descriptors in transit.

    async def fork(self, flags_fd: int) -> ForkedChild | None:
        """Start a task process. Return None if the server is gone or cannot fork, or raise `OSError`."""
        async with self._lock:
            with (
                contextlib.ExitStack() as on_failure,
                # Keep the child's ends open until the reply: macOS may shut down a socket that only exists in transit.
                contextlib.ExitStack() as child_ends,
                contextlib.suppress(ConnectionError),
            ):
                sock, liveness_pipe, fds = open_child_channels(on_failure, child_ends)
                status, child_status = socket.socketpair()
                with child_status:
                    on_failure.enter_context(status).settimeout(0)
                    socket.send_fds(self._socket, [b"\0"], [*fds.values(), flags_fd, child_status.fileno()])
                async with asyncio.timeout(_FORK_TIMEOUT_S):
                    data = await asyncio.get_running_loop().sock_recv(status, _STATUS.size)
                pid, returncode = _STATUS.unpack(data) if data else (0, 0)
                if returncode == UNKNOWN_RETURNCODE:
                    on_failure.pop_all()
                    return ForkedChild(_ForkedProcess(pid, status), sock, liveness_pipe)
        return None

    async def wait_exited(self) -> None:
        """Wait until the server has died, and reap it."""
        with contextlib.suppress(ConnectionError):
            await asyncio.get_running_loop().sock_recv(self._socket, 1)
        self._kill()

    def close(self) -> None:
        """Stop the server."""
        self._kill()
        self._socket.close()

    def _kill(self) -> None:
        if not self._has_exited:
            self._has_exited = True
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # A task has reaped it.
                os.kill(self._pid, signal.SIGKILL)
                os.waitpid(self._pid, 0)


class _Server:
    """The state of the server's process."""

    def __init__(self, requests: socket.socket, app_target: str) -> None:
        self._requests = requests
        self._app_target = app_target
        self._status_fds: dict[int, int] = {}
        self._wakeup_fds = os.pipe()
        os.set_blocking(self._wakeup_fds[1], False)
        signal.set_wakeup_fd(self._wakeup_fds[1])
        self._app_handlers = {
            signum: signal.signal(signum, lambda *_: None) for signum in (signal.SIGCHLD, signal.SIGPIPE)
        }
        # What the import has created belongs to the worker process, which still needs its temporary directories.
        weakref.finalize._registry.clear()  # type: ignore[attr-defined]  # noqa: SLF001 - there is no public way

    def serve(self) -> None:
        """Fork and reap task processes until the worker exits."""
        selector = selectors.PollSelector()  # It has no descriptor for the forks to inherit.
        for fd in (self._requests.fileno(), self._wakeup_fds[0]):
            selector.register(fd, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                if key.fd == self._wakeup_fds[0]:
                    os.read(key.fd, 4096)
                    self._reap()
                    continue
                data, fds, *_ = socket.recv_fds(self._requests, 1, _FDS_PER_REQUEST)
                if not data:
                    return
                self._fork(fds)

    def _fork(self, fds: list[int]) -> None:
        with contextlib.suppress(OSError):  # The worker finds the status socket closed.
            if not (pid := os.fork()):
                with _exit_afterwards():
                    self._run_task_process(fds)
            self._status_fds[pid] = fds.pop()
        for fd in fds:
            os.close(fd)

    def _reap(self) -> None:
        for pid in list(self._status_fds):
            reaped, status = os.waitpid(pid, os.WNOHANG)
            if reaped:
                kill_session(pid)  # By the time the worker notices, the id may belong to another process.
                _report(self._status_fds.pop(pid), pid, os.waitstatus_to_exitcode(status))

    def _run_task_process(self, fds: list[int]) -> None:
        socket_fd, liveness_fd, flags_fd, status_fd = fds
        os.setsid()
        _report(status_fd, os.getpid(), UNKNOWN_RETURNCODE)
        signal.set_wakeup_fd(-1)
        for signum, handler in self._app_handlers.items():
            signal.signal(signum, handler or signal.SIG_DFL)
        for fd in (self._requests.detach(), *self._wakeup_fds, *self._status_fds.values()):
            os.close(fd)
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            numpy_random.seed()  # Unlike `random`, it would repeat its numbers in every process.
        os.environ.pop(SETUP_HOOK_VARIABLE, None)  # It would undo the application's logging setup.
        process_main.main(socket_fd, liveness_fd, flags_fd=flags_fd, app_target=self._app_target)
        gc.unfreeze()  # Frozen objects, such as a file with buffered data, would not be finalized.
        raise TaskProcessExit


@contextlib.contextmanager
def _exit_afterwards() -> Iterator[None]:
    """Keep a fork from returning into its parent's code."""
    try:
        yield
        os._exit(0)
    except TaskProcessExit:
        raise
    except BaseException:
        try:
            traceback.print_exc()
        finally:
            os._exit(1)


def _report(status_fd: int, pid: int, returncode: int) -> None:
    with contextlib.suppress(OSError):  # The worker no longer waits for this process.
        os.write(status_fd, _STATUS.pack(pid, returncode))
    os.close(status_fd)


def _is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except Exception:  # It has exited, or /proc is restricted.
        try:
            os.kill(pid, 0)
        except OSError:
            return False
        return True
