"""One process of a supervisor: how it is started, what it has said, and how it ended."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from echomq.process.farewell import ExitReport
from echomq.process.log import LOG
from echomq.process.pulse import HealthReport
from echomq.process.tether import LINE_BYTES_MAX, VARIABLE, Files, Parting, WorkerReady, read_message

__all__ = ["ChildProcess", "this_command"]

_ASKED_MAX: Final = 16


def this_command() -> list[str]:
    """Return the command line of this process, for one more of its kind."""
    return [sys.executable, *sys.orig_argv[1:]]


class ChildProcess:
    """A process that was started as this one was. Made in an event loop; then `open` it. Raises OSError.

    It is a program of its own, made by exec: nothing of this process lives on in it. It has a process group of its
    own, so Ctrl-C reaches only the supervisor, which tells it.
    """

    def __init__(
        self,
        number: int,
        command: Sequence[str],
        on_files: Callable[[Sequence[str]], None],
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        self.number = number
        self.ready_at: float | None = None
        self.farewell: ExitReport | None = None
        self.ended = asyncio.Event()
        self.told = asyncio.Event()
        self.hurried = asyncio.Event()
        self.code = 0
        """How it ended, once it has."""
        self._on_files = on_files
        self._asked: deque[asyncio.Future[HealthReport]] = deque()
        self._writer: asyncio.StreamWriter | None = None
        self._hearing: asyncio.Task[None] | None = None
        self._end, theirs = socket.socketpair()
        with theirs:
            try:
                self._popen = subprocess.Popen(  # noqa: S603 - the command line of this process
                    command,
                    stdin=subprocess.DEVNULL,
                    env={**environ, VARIABLE: str(theirs.fileno())},
                    pass_fds=[theirs.fileno()],
                    process_group=0,
                )
            except BaseException:
                self._end.close()
                raise

    async def open(self) -> None:
        """Begin to hear what it says."""
        reader, self._writer = await asyncio.open_connection(sock=self._end, limit=LINE_BYTES_MAX)
        self._hearing = asyncio.ensure_future(self._hear(reader))

    def __repr__(self) -> str:
        return f"process {self.number} (pid {self.pid})"

    @property
    def pid(self) -> int:
        """Its number on this machine."""
        return self._popen.pid

    @property
    def is_ready(self) -> bool:
        """Whether it serves, or did."""
        return self.ready_at is not None

    def stop(self, number: signal.Signals) -> None:
        """Tell it to stop, by this signal; again, to stop at once."""
        (self.hurried if self.told.is_set() else self.told).set()
        self.signal(number)

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, unless it has ended."""
        if not self.ended.is_set():
            self._popen.send_signal(number)

    def look(self) -> None:
        """See whether it has ended, and reap it."""
        if not self.ended.is_set() and (code := self._popen.poll()) is not None:
            self.code = code
            self.ended.set()

    async def heard_out(self) -> None:
        """Wait until it has ended and all it said is heard, and let the link go."""
        await self.ended.wait()
        assert self._hearing is not None
        assert self._writer is not None
        # A program that it has started, and left behind, may hold the link open.
        await asyncio.wait({self._hearing}, timeout=1)
        self._hearing.cancel()
        self._writer.close()

    async def pulse(self, within_s: float) -> HealthReport | None:
        """Ask how it is; None when it does not answer in time."""
        if self._writer is None or self.ended.is_set() or len(self._asked) >= _ASKED_MAX:
            return None
        answer: asyncio.Future[HealthReport] = asyncio.get_running_loop().create_future()
        self._asked.append(answer)
        self._writer.write(b"\n")
        await asyncio.wait({answer}, timeout=within_s)
        return answer.result() if answer.done() and not answer.cancelled() else None

    async def _hear(self, reader: asyncio.StreamReader) -> None:
        with contextlib.suppress(OSError, ValueError):  # ValueError: longer than any message is
            while line := await reader.readline():
                try:
                    self._take(line)
                except msgspec.MsgspecError as error:
                    LOG.warning("%r: what it said is none of its messages: %s", self, error)
        while self._asked:
            self._asked.popleft().cancel()

    def _take(self, line: bytes) -> None:
        match read_message(line):
            case WorkerReady():
                self.ready_at = asyncio.get_running_loop().time()
            case Files(paths):
                self._on_files(paths)
            case Parting(farewell):
                self.farewell = farewell
            case HealthReport() as pulse:
                if self._asked and not (answer := self._asked.popleft()).done():
                    answer.set_result(pulse)
