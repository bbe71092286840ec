"""Helpers for running subprocesses and waiting for their output."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Final

import psutil

__all__ = [
    "WAIT_TIMEOUT_S",
    "Subprocess",
    "environ_without_settings",
    "is_running",
    "restore_default_signals",
    "run_python",
    "wait_for_exit",
    "wait_until",
]

WAIT_TIMEOUT_S: Final = 120.0  # Only reached when a test fails.


def restore_default_signals() -> None:
    """Stop ignoring the signals that `nohup` and a shell's `&` ignore, since every subprocess would inherit that."""
    for signum in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(signum) is signal.SIG_IGN:
            signal.signal(signum, signal.default_int_handler if signum is signal.SIGINT else signal.SIG_DFL)


def wait_until(condition: Callable[[], object], timeout_s: float = WAIT_TIMEOUT_S) -> None:
    """Block until another process or thread makes the condition true."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.05)


def is_running(pid: int) -> bool:
    """A process is shown as a zombie once its main thread has exited, but the others keep its files open."""
    try:
        process = psutil.Process(pid)
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.NoSuchProcess:
        return False


def wait_for_exit(*pids: int) -> None:
    """Block until processes have exited. They need not be children of this one."""
    wait_until(lambda: not any(map(is_running, pids)))


def environ_without_settings() -> dict[str, str]:
    """Return this process's environment without the variables that configure echomq."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ECHOMQ_")}


def run_python(*arguments: str, **environ: str) -> list[str]:
    """Run Python, assert a zero exit code and empty stderr, and return the lines of stdout."""
    result = subprocess.run(
        [sys.executable, *arguments],
        env={**os.environ, **environ},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, ""), f"exit code {result.returncode}, stderr:\n{result.stderr}"
    return result.stdout.splitlines()


class Subprocess:
    """A running process whose piped stdout and stderr lines are collected in `out` and `log`."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.out: list[str] = []
        self.log: list[str] = []
        self._output_received = asyncio.Event()
        streams = [(process.stdout, self.out), (process.stderr, self.log)]
        self._readers = [asyncio.ensure_future(self._read(stream, lines)) for stream, lines in streams if stream]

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
        """Wait for the process to exit and for all of its output to be read."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await asyncio.gather(*self._readers)
            return await self.process.wait()

    async def wait_for_match(
        self, lines: list[str], predicate: Callable[[str], bool], description: str, *, times: int = 1
    ) -> str:
        """Wait until `times` lines match and return the last one. `description` is used in the failure message."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                self._output_received.clear()
                if len(matches := [line for line in lines if predicate(line)]) >= times:
                    return matches[times - 1]
                ended = all(reader.done() for reader in self._readers)
                assert not ended, (
                    f"the process exited without printing {description!r}: {self.out[-20:]} {self.log[-20:]}"
                )
                await self._output_received.wait()

    async def _read(self, stream: asyncio.StreamReader, lines: list[str]) -> None:
        while line := await stream.readline():
            lines.append(line.decode().rstrip("\n"))
            self._output_received.set()
        self._output_received.set()
