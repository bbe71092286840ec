"""Start, kill and stop the demo's worker processes.

To prove that the killed worker had active jobs, the demo freezes it with SIGSTOP and compares its journal with the
server's active set. It sends SIGKILL only if they overlap, and resumes the worker otherwise.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from echomq import JobId
from echomq.client import Jobs
from echomq.protocol import Absent, StoredState
from examples.demo.errors import DemoFailedError
from examples.demo.worker import DemoWorkerConfig, JournalEntry, JournalReader

WORKER_COMMAND: Final = (sys.executable, "-m", "examples.demo.worker")

_STARTUP_TIMEOUT_S: Final = 30.0
_STOP_TIMEOUT_S: Final = 10.0
_MAX_STDERR_LENGTH: Final = 2000


@dataclass(frozen=True, slots=True, kw_only=True)
class KillRecord:
    """The killed worker, the number of jobs started by then, and the jobs that it held."""

    number: int
    pid: int
    started: int
    held: tuple[JobId, ...]


class DemoProcess:
    """One worker process, controlled through its stdin."""

    def __init__(
        self, number: int, process: "subprocess.Popen[bytes]", journal: JournalReader, stderr_path: Path
    ) -> None:
        self.number = number
        self.journal = journal
        self.is_killed = False
        self._process = process
        self._stderr_path = stderr_path

    @property
    def pid(self) -> int:
        """The process id."""
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process is still running."""
        return self._process.poll() is None

    def send(self, line: bytes) -> None:
        """Write a line to the worker's stdin. Errors are ignored, because `check` reports a dead worker."""
        assert self._process.stdin is not None
        with contextlib.suppress(OSError, ValueError):
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()

    def wait_until_ready(self) -> None:
        """Wait for the worker to connect, raising `DemoFailedError` if it exits or times out."""
        assert self._process.stdout is not None
        readable, _, _ = select.select([self._process.stdout], [], [], _STARTUP_TIMEOUT_S)
        if not readable or self._process.stdout.readline() != b"ready\n":
            raise self._error(
                "exited during startup" if readable else f"did not start within {_STARTUP_TIMEOUT_S:.0f}s"
            )

    def check(self) -> None:
        """Raise `DemoFailedError` if the worker exited unexpectedly."""
        if not self.is_killed and not self.is_alive:
            raise self._error(f"exited unexpectedly with code {self._process.returncode}")

    def open_barrier(self) -> None:
        """Release the job that is blocked in the worker's `KillBarrier`."""
        self.send(b"go")

    def freeze(self) -> bool:
        """Suspend the process. Return False if it has already exited."""
        os.kill(self.pid, signal.SIGSTOP)
        try:
            _, status = os.waitpid(self.pid, os.WUNTRACED)
        except ChildProcessError:
            return False
        return os.WIFSTOPPED(status)

    def thaw(self) -> None:
        """Resume a frozen process."""
        os.kill(self.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Send SIGKILL and reap the process."""
        self.is_killed = True
        self._process.kill()
        self._process.wait()
        self._close()

    def request_stop(self) -> None:
        """Request a graceful shutdown by closing stdin."""
        if self._process.stdin is not None:
            with contextlib.suppress(OSError):
                self._process.stdin.close()

    def wait_for_exit(self, deadline: float) -> None:
        """Wait for the process to exit, and kill it at `deadline` (a `time.monotonic` value)."""
        try:
            self._process.wait(timeout=max(deadline - time.monotonic(), 0.0))
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._close()

    def _close(self) -> None:
        for stream in (self._process.stdin, self._process.stdout):
            if stream is not None:
                with contextlib.suppress(OSError):
                    stream.close()

    def _error(self, problem: str) -> DemoFailedError:
        try:
            output = self._stderr_path.read_text(errors="backslashreplace")[-_MAX_STDERR_LENGTH:].strip()
        except OSError:
            output = ""
        return DemoFailedError(f"demo worker {self.number} {problem}" + (f":\n{output}" if output else ""))


class ProcessManager:
    """Owns the worker processes of one run. Always call `close`."""

    def __init__(self, config: DemoWorkerConfig, directory: Path, *, command: Sequence[str] = WORKER_COMMAND) -> None:
        self._config = config
        self._directory = directory
        self._command = tuple(command)
        self.workers: list[DemoProcess] = []

    def start(self, *, hold_at: int | None = None) -> DemoProcess:
        """Start a worker. If `hold_at` is given, it blocks in that job (counting from 1) until killed or released."""
        number = len(self.workers) + 1
        journal = self._directory / f"worker-{number}.journal"
        stderr_path = self._directory / f"worker-{number}.stderr"
        config = msgspec.structs.replace(self._config, journal=str(journal), hold_at=hold_at)
        with stderr_path.open("wb") as stderr:
            process = subprocess.Popen(  # noqa: S603 - trusted command
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,
            )
        worker = DemoProcess(number, process, JournalReader(journal), stderr_path)
        self.workers.append(worker)
        # The URL may contain a password, which other users could see in a command-line argument.
        worker.send(msgspec.json.encode(config))
        return worker

    def check(self) -> None:
        """Raise `DemoFailedError` if any worker exited unexpectedly."""
        for worker in self.workers:
            worker.check()

    def journal_entries(self) -> list[JournalEntry]:
        """Return the journal entries of all workers."""
        return [entry for worker in self.workers for entry in worker.journal.read()]

    def count_started(self) -> int:
        """Return the number of attempts started by all workers."""
        return sum(worker.journal.count() for worker in self.workers)

    def kill_if_holding(self, worker: DemoProcess, jobs: Jobs) -> KillRecord | None:
        """Kill a worker if it has at least one active job. Otherwise return None."""
        if not worker.freeze():
            return None
        try:
            held = _held_by(worker, jobs)
            if held:
                worker.kill()
                return KillRecord(number=worker.number, pid=worker.pid, started=self.count_started(), held=held)
        finally:
            if not worker.is_killed:
                worker.thaw()
        return None

    def close(self) -> None:
        """Stop all workers, killing those that do not exit in time. Idempotent."""
        for worker in self.workers:
            worker.request_stop()
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        for worker in self.workers:
            worker.wait_for_exit(deadline)


def _held_by(worker: DemoProcess, jobs: Jobs) -> tuple[JobId, ...]:
    """Return the jobs whose current attempt belongs to a frozen worker, oldest first."""
    # Commands sent just before the freeze may still be in the server's socket buffer. One round trip guarantees that
    # the server has processed them before the active set is read.
    jobs.counts([])
    tokens = {entry.job_id: entry.token for entry in worker.journal.read()}
    held: list[JobId] = []
    for job_id in tokens.keys() & _list_active(jobs):
        job = jobs.get_job(job_id)
        if not isinstance(job, Absent) and job.state is StoredState.ACTIVE and job.attempts == tokens[job_id]:
            held.append(job_id)
    return tuple(sorted(held))


def _list_active(jobs: Jobs) -> Iterator[JobId]:
    after = None
    while True:
        page = jobs.browse("active", limit=1000, after=after)
        yield from (job.job_id for job in page.jobs)
        if (after := page.after) is None:
            return
