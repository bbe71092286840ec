"""One process that runs `cpu=True` tasks, one at a time, and the link to it (`child` is its own end of both)."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import BinaryIO, Final

import msgspec

from echomq.errors import TaskProcessExitedError
from echomq.worker.child import PROCESS_MARKER
from echomq.worker.process_talk import (
    LENGTH_BYTES,
    FromProcess,
    RunRequest,
    RunResult,
    RunStarted,
    UpdateReply,
    UpdateRequest,
    encode_frame,
    length_of,
    read_from_process,
)
from echomq.worker.sessions import kill_session
from echomq.worker.verdict import Outcome

__all__ = ["TaskProcess", "_NotStartedError"]

_START: Final = (
    "import json, sys; told = json.loads(sys.argv[2]); sys.path[:] = told['path']; sys.argv[:] = told['argv'];"
    " from echomq.worker.child import main; main(told['fd'], told['life'], told['program'],"
    " told['package'])"
)
_EXIT_TIMEOUT_S: Final = 2.0

# So often is it looked whether a process that is about to end has ended. No thread waits for it: a program may have
# filled the pool of its event loop, and a machine may start no more threads.
_MOMENT_S: Final = 0.005

# So often is it looked whether a process that runs a task has ended, which its link tells only if no fork holds it.
_LIVENESS_INTERVAL_S: Final = 0.5

# So long a process may take to start and to import the module of a task. It is no time of the task's.
_STARTUP_TIMEOUT_S: Final = 60.0


class _NotStartedError(TaskProcessExitedError):
    """The process was lost before it had begun with what it was ordered."""


class TaskProcess:
    """One process and the link to it."""

    def __init__(
        self,
        popen: subprocess.Popen[bytes],
        life: BinaryIO,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self._popen = popen
        self._life = life
        self._reader = reader
        self._writer = writer
        self._number = 0
        self.rss_bytes = 0
        """The memory that it used after its last run."""
        self.has_streams = True
        """Whether its standard streams were open after its last run."""

    @classmethod
    async def start(cls) -> "TaskProcess":
        """Start one, which has imported nothing of the program yet. Raises OSError."""
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                popen, life = _popen(theirs)
            except BaseException:
                ours.close()
                raise
        ours.setblocking(False)  # noqa: FBT003 - no other way
        try:
            return cls(popen, life, *await asyncio.open_connection(sock=ours))
        except BaseException:  # cancelled meanwhile: nobody else knows of it
            ours.close()
            life.close()
            popen.kill()
            popen.wait(_EXIT_TIMEOUT_S)
            raise

    @property
    def pid(self) -> int:
        """Its number, and that of its session."""
        return self._popen.pid

    @property
    def is_alive(self) -> bool:
        """Whether it itself has not ended; what it has started may live on."""
        return not _has_ended(self._popen)

    async def run(
        self, order: RunRequest, on_begin: Callable[[], None], tell: Callable[[UpdateRequest], Awaitable[UpdateReply]]
    ) -> Outcome:
        """Run one attempt, as `ProcessPool.run` says. After whatever it raises, the process is of no use any more."""
        has_begun = False
        self._number += 1
        looking = asyncio.ensure_future(self._leave_when_ended())
        try:
            await self._send(msgspec.structs.replace(order, number=self._number))
            async with asyncio.timeout(_STARTUP_TIMEOUT_S):
                message = await self._receive()
            while not isinstance(message, RunResult):
                if isinstance(message, RunStarted):
                    has_begun = True
                    on_begin()
                else:
                    await self._send(await tell(message))
                message = await self._receive()
            outcome = message.outcome
            self.rss_bytes, self.has_streams = message.rss_bytes, message.has_streams
        except TimeoutError as error:
            raise TaskProcessExitedError(
                f"it had not imported the task's module after {_STARTUP_TIMEOUT_S:g} s"
            ) from error
        except (OSError, EOFError) as error:
            why = await self._ending()
            raise (TaskProcessExitedError(why) if has_begun else _NotStartedError(why)) from error
        except (ValueError, TypeError, KeyError) as error:
            why = "it wrote to the worker's link, which is not a task's to use"
            raise (TaskProcessExitedError(why) if has_begun else _NotStartedError(why)) from error
        finally:
            looking.cancel()
        return outcome

    def kill(self) -> None:
        """End it and all that it has started. To be called before it is reaped: until then its session has its name."""
        if self._popen.returncode is None:
            kill_session(self.pid)

    def close(self) -> None:
        """End it, and close the link."""
        self.kill()
        self._life.close()
        with contextlib.suppress(RuntimeError):  # the loop was torn down, and its sockets with it
            self._writer.close()

    def reap(self, within_s: float) -> None:
        """Wait until it has ended. Raises `subprocess.TimeoutExpired`."""
        self._popen.wait(within_s)

    async def reaped(self) -> None:
        """Wait until it has ended, however long the system takes for that."""
        while self._popen.poll() is None:  # noqa: ASYNC110 - not every system tells it without being asked
            await asyncio.sleep(_MOMENT_S)

    async def _send(self, message: RunRequest | UpdateReply) -> None:
        self._writer.write(encode_frame(message))
        await self._writer.drain()

    async def _receive(self) -> FromProcess:
        length = length_of(await self._reader.readexactly(LENGTH_BYTES))
        message: FromProcess = read_from_process(await self._reader.readexactly(length))
        if message.number != self._number:
            raise ValueError(f"it speaks of order {message.number}, and {self._number} is the last")
        return message

    async def _leave_when_ended(self) -> None:
        """See that the link ends when the process has ended: a fork of it may hold the other end as well."""
        while self.is_alive:  # noqa: ASYNC110 - not every system tells it without being asked
            await asyncio.sleep(_LIVENESS_INTERVAL_S)
        self.kill()  # then the link ends by itself, and what was said before is heard
        await asyncio.sleep(_LIVENESS_INTERVAL_S)
        self._writer.transport.abort()  # a fork of it has left its session

    async def _ending(self) -> str:
        """Return how it has ended, in words, and end what it has started."""
        until = time.monotonic() + _EXIT_TIMEOUT_S
        while self.is_alive:
            if time.monotonic() > until:
                return "it closed the worker's link, which is not a task's to use"
            await asyncio.sleep(_MOMENT_S)
        self.kill()
        code = self._popen.wait()
        if code >= 0:
            return f"it ended with exit code {code}"
        name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
        hint = ", as the kernel does when memory is short" if code == -signal.SIGKILL else ""
        return f"it was killed by {name}{hint}"


def _has_ended(popen: "subprocess.Popen[bytes]") -> bool:
    """Say whether a process has ended, and leave it to be reaped where the system can tell without."""
    if popen.returncode is not None or not hasattr(os, "waitid"):
        return popen.poll() is not None
    try:
        return os.waitid(os.P_PID, popen.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:  # somebody else has reaped it
        return popen.poll() is not None


def _popen(theirs: socket.socket) -> tuple[subprocess.Popen[bytes], BinaryIO]:
    """Start a process, and return it with the end of a pipe that is open for as long as it may live."""
    life, ours = os.pipe()
    try:
        popen = _popen_with(theirs, life)
    except BaseException:
        os.close(ours)
        raise
    finally:
        os.close(life)
    return popen, os.fdopen(ours, "wb", buffering=0)


def _popen_with(theirs: socket.socket, life: int) -> subprocess.Popen[bytes]:
    program = sys.modules["__main__"]
    told = {
        "fd": theirs.fileno(),
        "life": life,
        "path": list(map(str, sys.path)),
        "argv": sys.argv,
        "program": getattr(program, "__file__", None),
        "package": getattr(program, "__package__", None),
    }
    warnings = [f"-W{each}" for each in sys.warnoptions]
    return subprocess.Popen(  # noqa: S603 - our own interpreter and line
        [sys.executable, *warnings, "-c", _START, PROCESS_MARKER, json.dumps(told)],
        pass_fds=[theirs.fileno(), life],
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )
