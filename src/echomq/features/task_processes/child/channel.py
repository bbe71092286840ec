"""A task process's end of the socket to its worker."""

import itertools
import mmap
import os
import socket
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from echomq._utils.errors import DeadlockError
from echomq._utils.framing import FrameBuffer, encode_frame
from echomq.engine.session.results.diagnostics import ResultWait
from echomq.features.task_processes.ipc import (
    MAX_REQUEST_BYTES,
    SHARED_REPORT,
    HookRequest,
    Request,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    WaitReport,
    pack_report,
    read_notice,
)
from echomq.features.task_processes.subprocesses import (
    kill_own_group,
)
from echomq.protocol.validation import MAX_PROGRESS_BYTES

_decode: Final[Callable[[bytearray], Request | UpdateReply]] = msgspec.msgpack.Decoder(Request | UpdateReply).decode


class WorkerChannel:
    """The task process's end of the socket. A task's threads may use it, but its forks must not."""

    def __init__(self, sock: socket.socket, flags: mmap.mmap, wait: Callable[[], object] | None = None) -> None:
        """`wait` blocks until the socket is readable."""
        self.flags = flags
        self.read_stop = partial(read_notice, flags)
        self._socket = sock
        self._receive = partial(FrameBuffer(MAX_REQUEST_BYTES).recv, sock, wait)
        self._pid = os.getpid()
        self._run_id: int | None = None
        self._update_count = 0
        self._report_numbers = itertools.count(1)
        self._lock = threading.RLock()  # Unlike a plain lock, it can only be released by its owner.

    @property
    def is_fork(self) -> bool:
        """Whether this is a fork that a task has made."""
        # Comparing pids also detects forks made by C code, which bypass `os.register_at_fork`.
        return os.getpid() != self._pid

    def receive_request(self) -> Request | None:
        """Wait for the next request. Returns None when the worker closes the socket."""
        try:
            while isinstance(request := _decode(self._receive()), UpdateReply):
                pass  # The last task has stopped waiting for this reply.
        except EOFError:
            return None
        # Without calls, a `HookRequest` gets no reply, and the flag may already be about the next request.
        if type(request) is not HookRequest or request.calls:
            self._run_id = request.run_id
            self.flags[SharedFlag.HAS_READ_REQUEST] = True
        return request

    async def acheck(self, wait: ResultWait) -> None:
        """Like `check`, for a task that runs an event loop of its own."""
        self.check(wait)

    def check(self, wait: ResultWait) -> None:
        """Implement `DeadlockCheck` by forwarding to the worker."""
        if (run_id := self._run_id) is not None:
            reply = self.send_update(WaitReport(run_id, wait.queue, str(wait.job_id), wait.started_at, wait.deadline))
            if reply.exhausted_resource is not None:
                raise DeadlockError(str(wait.job_id), reply.exhausted_resource, is_lane=reply.is_lane_deadlock)

    def share_report(self, run_id: int, report: bytes) -> bool:
        """Replace the progress report in the shared memory. Return False if it has to be sent instead."""
        if not self.flags[SharedFlag.READS_REPORTS] or len(report) > MAX_PROGRESS_BYTES:
            return False
        content = pack_report(next(self._report_numbers), report)
        place = slice(SHARED_REPORT.start, SHARED_REPORT.start + len(content))
        if self.is_fork or run_id != self._run_id:
            return False
        self.flags[place] = content
        return True

    def send_update(self, request: UpdateRequest | WaitReport) -> UpdateReply:
        """Send a request of the running task, and wait for the reply."""
        if self.is_fork:  # Checked first, because a fork may have inherited the lock in its locked state.
            return UpdateReply(is_fork=True)
        # A task's signal handler may raise at any call. A `with` block can then leave the lock held.
        try:
            self._lock.acquire()
            if request.run_id != self._run_id:
                return UpdateReply(error="Cannot update a job after its task has returned.")
            return self._exchange(request)
        finally:
            try:  # noqa: SIM105 - the handler could raise in `suppress`
                self._lock.release()
            except RuntimeError:  # The handler has raised before this thread got the lock.
                pass

    def _exchange(self, request: UpdateRequest | WaitReport) -> UpdateReply:
        self._update_count = number = self._update_count + 1
        self._socket.sendall(encode_frame(msgspec.structs.replace(request, number=number)))
        try:
            while True:
                if isinstance(reply := _decode(self._receive()), UpdateReply) and reply.number == number:
                    return reply
        except EOFError:
            kill_own_group()
            raise

    def send_result(self, result: RunResult) -> None:
        """Send the result after any update in progress. Raises `ValueError` if it is too large."""
        # If a standard stream is closed, the next file to be opened would receive the printed output.
        result.has_standard_streams = _has_standard_streams()
        frame = encode_frame(result)
        self._run_id = None  # Set before locking, or a thread that sends updates in a loop could starve this one.
        with self._lock:
            self._socket.sendall(frame)


def _has_standard_streams() -> bool:
    try:
        for fd in range(3):
            os.get_inheritable(fd)  # On macOS, `poll` cannot tell a closed descriptor from a device.
    except OSError:
        return False
    return True
