"""A fork server, which creates processes that already have its modules imported.

With `--preload`, the server is a copy of the first worker process, made just after the import. It forks the other
worker processes for the supervisor, and the task processes for all worker processes. Without that flag, each worker
process has a server of its own, which only forks task processes (`template.py`).

A running worker process cannot safely fork by itself, because its threads may hold locks and its connections would be
shared. The server has its own session, and exits when all of its clients and forks have exited.

A fork inherits whatever the import has left in a buffer. Ordinary files are flushed before the fork, but each fork
writes the data of a compressed file again. A fork does not destroy the application's modules when it exits. A client in
a global variable therefore gets no call to `__del__`, and has to be closed in `on_process_stop` or an `atexit` hook.

A `ForkClient` sends a request with the kind of process and the sender's process index, together with the new process's
file descriptors. The last descriptor is a *status socket*, on which the client receives two messages:

1. The new process sends its pid with `UNKNOWN_RETURNCODE`, which means that it is running. If the server's check
   finds that the process must not run, it sends `_REFUSED` and the reason instead, and exits.
2. The server sends the return code when the process has ended. The client is not the parent, so it cannot use
`waitpid`.
"""

import asyncio
import atexit
import contextlib
import logging
import math
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Final, NamedTuple, NoReturn

import psutil

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.signals import block_signals
from echomq.features.task_processes.open_files import OpenFiles, print_errors
from echomq.features.task_processes.subprocesses import (
    Launch,
    get_process_index,
    kill_session,
    open_child_channels,
    set_process_index,
)

UNKNOWN_RETURNCODE: Final = 256
"""Stands for the return code of a process that is running, or that has outlived the server."""
_REFUSED: Final = 257
WORKER, TASK_PROCESS = b"w", b"t"
REPLY_TIMEOUT_S: Final = 5.0
"""How long a server may take for work that does not depend on the application, before it counts as hung."""

_LOG: Final = logging.getLogger("echomq.worker")  # The supervisor imports this module, but not the worker's log.
_REQUEST: Final = struct.Struct("cH")  # The kind of process, and the index of the worker process that asks for it.
_STATUS: Final = struct.Struct("ii")  # The pid and the return code.
_REASON_BYTES: Final = 1000
_MAX_FDS_PER_REQUEST: Final = 6
_FORK_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.005

type Guard = Callable[[Sequence[int]], str | None]
"""Runs in each new fork, with the descriptors that the fork was given. Returns why the fork must not run, or None."""


class UnsafeForkError(Exception):
    """The application cannot be forked safely. The message is the reason."""


class _ForkedProcess:
    """The part of `Popen` that the pool and the supervisor use, for a child of the server."""

    def __init__(self, pid: int, status: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status = status
        self._reported_by = math.inf

    def poll(self) -> int | None:
        if self.returncode is not None:
            return self.returncode
        try:
            data = self._status.recv(_STATUS.size)
        except BlockingIOError:
            data = None
        if data:
            self.returncode = _STATUS.unpack(data)[1]
        elif _is_running(self.pid):
            return None
        else:
            # A server that has died has closed the socket. One that hangs must not keep the process from ending.
            now = SYSTEM_CLOCK.monotonic()
            self._reported_by = min(self._reported_by, now + REPLY_TIMEOUT_S)
            if data is None and now < self._reported_by:
                return None
            kill_session(self.pid)
            self.returncode = UNKNOWN_RETURNCODE
        self._status.close()
        return self.returncode

    def wait(self, timeout: float = _FORK_TIMEOUT_S) -> int:
        deadline = SYSTEM_CLOCK.monotonic() + timeout
        while (returncode := self.poll()) is None:
            if SYSTEM_CLOCK.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            SYSTEM_CLOCK.sleep(_POLL_INTERVAL_S)
        return returncode

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    def kill(self) -> None:
        if self.poll() is None:
            kill_session(self.pid)


class ForkedChild(NamedTuple):
    """A forked process, with the attributes of a `ChildInterpreter`."""

    popen: _ForkedProcess
    socket: socket.socket
    liveness_pipe: IO[bytes]


class ForkClient:
    """Sends requests to the server.

    Attributes:
        socket: The end of the socket pair that all clients share.
        has_application: Whether the forks inherit the application, instead of importing it.
        refusal: Why the task processes do not inherit the application, if they should have.
    """

    has_application = True
    refusal: str | None = None

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        sock.settimeout(0)
        self._lock = asyncio.Lock()  # One request at a time, because the system limits the descriptors in transit.

    async def fork_worker(self) -> ForkedChild | None:
        """Start a worker process. The result and the errors are as for `fork_task_process`."""
        return await self._fork(WORKER, [], _FORK_TIMEOUT_S)

    async def fork_task_process(self, flags_fd: int, launch: Launch) -> ForkedChild | None:
        """Start a task process. Return None if the server is gone or cannot fork.

        A fork that has the application keeps the directory and the environment of the import, and so ignores `launch`.

        Raises:
            OSError: The system is out of resources. `TimeoutError` means that the server has not replied.
        """
        return await self._fork(TASK_PROCESS, [flags_fd], _FORK_TIMEOUT_S)

    async def watch(self, replace_worker: Callable[[str], None]) -> None:
        """Wait until the server dies. Its forks go on, but only a new worker process can fork the application again."""
        with contextlib.suppress(ConnectionError):  # The server never writes here, so the read ends when it is gone.
            await asyncio.get_running_loop().sock_recv(self.socket, 1)
        self._give_up("has died")
        if self.has_application:
            replace_worker("the fork server has died")

    def _give_up(self, problem: str) -> None:
        if self.has_application:
            _LOG.error("The fork server %s, so this worker process is replaced", problem)
        else:
            _LOG.warning("The fork server %s, so task processes take longer to start", problem)

    def close(self) -> None:
        """Let the server exit, once no other client needs it."""
        self.socket.close()

    async def _fork(self, kind: bytes, extra_fds: list[int], timeout_s: float) -> ForkedChild | None:
        async with self._lock:
            if self.socket.fileno() < 0:
                return None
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
                    request = _REQUEST.pack(kind, get_process_index())
                    socket.send_fds(self.socket, [request], [*fds.values(), *extra_fds, child_status.fileno()])
                async with asyncio.timeout(timeout_s):
                    data = await asyncio.get_running_loop().sock_recv(status, _STATUS.size)
                pid, returncode = _STATUS.unpack(data) if data else (0, 0)
                if returncode == UNKNOWN_RETURNCODE:
                    on_failure.pop_all()
                    return ForkedChild(_ForkedProcess(pid, status), sock, liveness_pipe)
                if returncode == _REFUSED:
                    raise UnsafeForkError(status.recv(_REASON_BYTES).decode(errors="replace").rstrip())
        return None


class ForkRequest(NamedTuple):
    """The kind of process that a client has asked for, and the file descriptors for that process."""

    kind: bytes
    fds: list[int]


def start_fork_server(requests_fd: int, close_fds: Sequence[int], run: Callable[[ForkRequest], int]) -> int:
    """Fork the server, and return its pid. Call this before starting any thread or event loop.

    Args:
        requests_fd: The server's end of the socket pair, which this process gives up.
        close_fds: File descriptors that must stay private to this process.
        run: What its forks run. Returns the exit code.

    Raises:
        OSError: The system is out of resources.
    """
    files = OpenFiles()
    files.flush_before_fork()
    with socket.socket(fileno=requests_fd) as requests, block_signals():  # The server never unblocks them.
        if not (pid := os.fork()):
            with exit_on_error():
                exit_fork(run(serve_forks(requests, close_fds)), files)
    forget_finalizers()
    return pid


def exit_fork(code: int, files: OpenFiles) -> NoReturn:
    """Exit as the interpreter does, but without destroying the modules and their objects.

    With scikit-learn imported, that takes half a second, which `reuse_process=False` would spend on every job.
    """
    with print_errors():
        threading._shutdown()  # type: ignore[attr-defined]  # noqa: SLF001 - as in multiprocessing
    atexit._run_exitfuncs()  # noqa: SLF001 - as in multiprocessing
    files.flush_at_exit()
    os._exit(code)


def serve_forks(requests: socket.socket, close_fds: Sequence[int], guard: Guard | None = None) -> ForkRequest:
    """Turn this process into the server. Only the forks return, each with its request."""
    os.setsid()
    for fd in close_fds:
        os.close(fd)
    # The worker process writes what the import has logged. Each fork would write those records again.
    if (handlers := sys.modules.get("logging.handlers")) is not None:
        for reference in logging._handlerList:  # type: ignore[attr-defined]  # noqa: SLF001 - there is no public list
            if isinstance(handler := reference(), handlers.BufferingHandler):
                handler.buffer.clear()
    return _Server(requests, guard).serve()


class _Server:
    """The state of the server's process."""

    def __init__(self, requests: socket.socket, guard: Guard | None) -> None:
        self._requests = requests
        self._guard = guard
        requests.settimeout(None)  # The application may have set a default.
        self._forks: dict[int, tuple[bytes, int]] = {}  # The kind and the status socket, by pid.
        self._wakeup_fds = os.pipe()
        os.set_blocking(self._wakeup_fds[1], False)
        signal.set_wakeup_fd(self._wakeup_fds[1])
        # With a handler, SIGCHLD writes to the wakeup pipe, and SIGPIPE cannot kill the server. Each fork restores the
        # application's handlers, which are saved here.
        self._app_handlers = {
            signum: signal.signal(signum, lambda *_: None) for signum in (signal.SIGCHLD, signal.SIGPIPE)
        }

    def serve(self) -> ForkRequest:
        """Fork and reap processes, and exit when no client and no fork is left. Returns in each fork."""
        selector = selectors.PollSelector()  # It has no descriptor for the forks to inherit.
        for fd in (self._requests.fileno(), self._wakeup_fds[0]):
            selector.register(fd, selectors.EVENT_READ)
        while self._forks or self._requests.fileno() in selector.get_map():
            for key, _ in selector.select():
                if key.fd == self._wakeup_fds[0]:
                    os.read(key.fd, 4096)
                    self._reap()
                    continue
                request, fds, *_ = socket.recv_fds(self._requests, _REQUEST.size, _MAX_FDS_PER_REQUEST)
                if request:
                    kind, index = _REQUEST.unpack(request)
                    if self._fork(kind, index, fds):
                        return ForkRequest(kind, fds)
                else:  # All clients have closed the socket.
                    selector.unregister(key.fd)
        weakref.finalize._exitfunc()  # type: ignore[attr-defined]  # noqa: SLF001 - see `forget_finalizers`
        os._exit(0)

    def _fork(self, kind: bytes, index: int, fds: list[int]) -> bool:
        """Return True in the fork."""
        # If the fork fails, the status socket is closed below, which tells the client.
        with contextlib.suppress(OSError):
            if not (pid := os.fork()):
                with exit_on_error():
                    self._detach_fork()
                    if self._guard is not None and (reason := self._guard(fds)) is not None:
                        text = reason.encode(errors="replace")[:_REASON_BYTES].ljust(_REASON_BYTES)
                        os.write(fds[-1], _STATUS.pack(0, _REFUSED) + text)
                        os._exit(0)
                    _report(fds.pop(), os.getpid(), UNKNOWN_RETURNCODE)
                    if kind == TASK_PROCESS:  # A worker process gets its index from the supervisor.
                        set_process_index(index)
                return True
            self._forks[pid] = kind, fds.pop()
        for fd in fds:
            os.close(fd)
        return False

    def _reap(self) -> None:
        for pid in list(self._forks):
            reaped, status = os.waitpid(pid, os.WNOHANG)
            if reaped:
                kind, status_fd = self._forks.pop(pid)
                if kind == TASK_PROCESS:
                    # Kill the programs that the task has left behind. The worker cannot do that safely, because the pid
                    # may belong to another process by the time that it notices the exit.
                    kill_session(pid)
                _report(status_fd, pid, os.waitstatus_to_exitcode(status))

    def _detach_fork(self) -> None:
        os.setsid()
        signal.set_wakeup_fd(-1)
        for signum, handler in self._app_handlers.items():
            signal.signal(signum, handler or signal.SIG_DFL)
        for fd in (self._requests.detach(), *self._wakeup_fds, *(status_fd for _, status_fd in self._forks.values())):
            os.close(fd)
        forget_finalizers()
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            # Python reseeds `random` after a fork, but NumPy would produce the same numbers in every process.
            numpy_random.seed()


def forget_finalizers() -> None:
    """Keep this process from running the `weakref.finalize` callbacks that the import has registered.

    Such a callback may delete a temporary directory that the other processes still use. Only the process that exits
    last runs the callbacks: the server with `--preload`, and otherwise the worker process.
    """
    weakref.finalize._registry.clear()  # type: ignore[attr-defined]  # noqa: SLF001 - there is no public way


@contextlib.contextmanager
def exit_on_error() -> Iterator[None]:
    """Keep a fork from raising into its parent's code."""
    try:
        yield
    except BaseException:
        try:
            traceback.print_exc()
        finally:
            os._exit(1)


def _report(status_fd: int, pid: int, returncode: int) -> None:
    with contextlib.suppress(OSError):  # The client no longer waits for this process.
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
