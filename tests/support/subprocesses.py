"""A process that a test has started: what it says is read as it comes, and waited for."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from typing import Final

__all__ = ["PATIENCE_S", "Subprocess"]

PATIENCE_S: Final = 120.0  # only a test that fails waits so long


class Subprocess:
    """`out` and `log` are the lines of its standard output and of its standard error, where that is a pipe."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.out: list[str] = []
        self.log: list[str] = []
        self._heard = asyncio.Event()
        streams = [(process.stdout, self.out), (process.stderr, self.log)]
        self._reading = [asyncio.ensure_future(self._read(stream, lines)) for stream, lines in streams if stream]

    @property
    def pid(self) -> int:
        return self.process.pid

    def kill(self) -> None:
        self.process.kill()

    def signal(self, number: signal.Signals, *, times: int = 1) -> None:
        for _ in range(times):
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    async def exit_code(self) -> int:
        """Wait until it has ended and everything it said is read."""
        async with asyncio.timeout(PATIENCE_S):
            await asyncio.gather(*self._reading)
            return await self.process.wait()

    async def wait_for_match(
        self, lines: list[str], is_meant: Callable[[str], bool], what: str, *, times: int = 1
    ) -> str:
        """Wait for so many of these lines that are meant, and return the last of them. `what` says which they are."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                self._heard.clear()
                if len(meant := [line for line in lines if is_meant(line)]) >= times:
                    return meant[times - 1]
                ended = all(reading.done() for reading in self._reading)
                assert not ended, f"it ended without {what!r}: {self.out[-20:]} {self.log[-20:]}"
                await self._heard.wait()

    async def _read(self, stream: asyncio.StreamReader, lines: list[str]) -> None:
        while line := await stream.readline():
            lines.append(line.decode().rstrip("\n"))
            self._heard.set()
        self._heard.set()
