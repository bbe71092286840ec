"""The demo's worker process, started as `python -m examples.demo.worker`.

It reads a `DemoWorkerConfig` from the first line of stdin and prints `ready` once connected. The line `go` opens its
`KillBarrier`. It stops when stdin closes, so it cannot outlive the demo.
"""

import asyncio
import hashlib
import os
import signal
import struct
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Protocol

import msgspec

from echomq import EchoMQ, JobId, Worker, WorkerOptions

LEASE_MS: Final = 2_000
_RECORD: Final = struct.Struct(">14sQQ")


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """The start of an attempt, in Unix milliseconds on the local clock."""

    job_id: JobId
    token: int
    at_ms: int


class JournalWriter:
    """Records every started attempt in a file. Thread-safe.

    Each entry is a single unbuffered append, so it survives SIGKILL. Unlike a pipe, a file never blocks the worker.
    """

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._lock = threading.Lock()
        self._count = 0

    def append(self, job_id: JobId, token: int) -> int:
        """Record an attempt and return the number of entries written so far."""
        with self._lock:
            os.write(self._fd, _RECORD.pack(job_id.encode(), token, time.time_ns() // 1_000_000))
            self._count += 1
            return self._count

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


class JournalReader:
    """Reads a worker's journal. A missing file counts as empty."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def count(self) -> int:
        """Return the number of entries without reading them."""
        try:
            return self._path.stat().st_size // _RECORD.size
        except FileNotFoundError:
            return 0

    def read(self) -> list[JournalEntry]:
        """Return all complete entries in order."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return []
        complete_size = len(content) // _RECORD.size * _RECORD.size
        return [
            JournalEntry(JobId.parse(job_id), token, at_ms)
            for job_id, token, at_ms in _RECORD.iter_unpack(content[:complete_size])
        ]


_CHUNK_BYTES: Final = 1024 * 1024


class FileJob(msgspec.Struct, frozen=True, array_like=True):
    """The job payload."""

    path: bytes


class FileDigest(msgspec.Struct, frozen=True, array_like=True):
    """The job result. An unterminated last line counts as a line. `error` is set if the file was unreadable."""

    size_bytes: int
    lines: int
    sha256: bytes
    error: str = ""


class RunningJob(Protocol):
    """The attributes of the job context that the handler uses."""

    @property
    def job_id(self) -> JobId: ...
    @property
    def token(self) -> int: ...
    @property
    def payload(self) -> bytes | None: ...


class DigestHandler:
    """The job handler. It journals each attempt before doing any work."""

    def __init__(self, journal: JournalWriter, barrier: Callable[[int], None]) -> None:
        self._journal = journal
        self._barrier = barrier

    def handle(self, context: RunningJob) -> bytes:
        """Return the encoded digest of the job's file. Runs concurrently in threads."""
        started = self._journal.append(context.job_id, context.token)
        self._barrier(started)
        job = msgspec.msgpack.decode(context.payload or b"", type=FileJob)
        return msgspec.msgpack.encode(digest_file(job.path))


def encode_job(path: bytes) -> bytes:
    """Encode the payload for a file."""
    return msgspec.msgpack.encode(FileJob(path))


def decode_digest(result: bytes) -> FileDigest | None:
    """Decode a job result, or return None if it is malformed."""
    try:
        return msgspec.msgpack.decode(result, type=FileDigest)
    except msgspec.DecodeError:
        return None


def digest_file(path: bytes) -> FileDigest:
    """Compute a file's size, line count and SHA-256. Read errors are returned, not raised."""
    size_bytes = lines = 0
    digest = hashlib.sha256()
    last = b"\n"
    try:
        with open(path, "rb", buffering=0, opener=_open) as file:
            while chunk := file.read(_CHUNK_BYTES):
                size_bytes += len(chunk)
                lines += chunk.count(b"\n")
                digest.update(chunk)
                last = chunk[-1:]
    except OSError as error:
        return FileDigest(0, 0, b"", error.strerror or type(error).__name__)
    return FileDigest(size_bytes, lines + (last != b"\n"), digest.digest())


def _open(path: str, flags: int) -> int:
    # The file may have been replaced by a symlink or a FIFO since the directory was scanned.
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOFOLLOW)


_BARRIER_TIMEOUT_S: Final = 20.0


class DemoWorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that the demo sends to a worker. `hold_at` is the number of the job to block in `KillBarrier`."""

    url: str
    queue: str
    journal: str = ""
    hold_at: int | None = None


class KillBarrier:
    """Blocks one job so that the worker is still busy when it is killed, even in a very short run.

    Other jobs are not affected. The job continues after a timeout if the barrier is never opened.
    """

    def __init__(self, hold_at: int | None) -> None:
        self._hold_at = hold_at
        self._released = threading.Event()

    def __call__(self, started: int) -> None:
        """Block if the worker has started exactly `hold_at` jobs."""
        if started == self._hold_at:
            self._released.wait(_BARRIER_TIMEOUT_S)

    def release(self) -> None:
        """Open the barrier permanently."""
        self._released.set()


async def serve(config: DemoWorkerConfig, commands: IO[bytes], handler: DigestHandler, barrier: KillBarrier) -> None:
    """Run the worker until stdin closes."""
    options = WorkerOptions(
        lease=LEASE_MS / 1000,
        poll_interval=0.1,
        result_ttl=600,
        max_crashes=10,  # Leases this short can also expire on an overloaded machine.
        maintenance_interval=0.25,
        shutdown_timeout=5,
    )
    async with EchoMQ(config.url) as app:
        worker = Worker.raw(app, config.queue, handler.handle, options=options)
        # A daemon thread, because a blocking read cannot be cancelled.
        threading.Thread(target=_read_commands, args=(commands, worker, barrier), daemon=True).start()
        print("ready", flush=True)
        await worker.arun()


def _read_commands(commands: IO[bytes], worker: Worker, barrier: KillBarrier) -> None:
    for line in commands:
        if line == b"go\n":
            barrier.release()
    barrier.release()
    worker.stop()


def main() -> int:
    """Read the configuration from stdin and run the worker."""
    # The demo process handles Ctrl-C and stops its workers itself.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Unbuffered, because Python aborts at exit if a daemon thread is reading a buffered stream.
    commands = open(0, "rb", buffering=0, closefd=False)  # noqa: SIM115 - standard input stays open
    config = msgspec.json.decode(commands.readline(), type=DemoWorkerConfig)
    journal = JournalWriter(Path(config.journal))
    barrier = KillBarrier(config.hold_at)
    try:
        asyncio.run(serve(config, commands, DigestHandler(journal, barrier), barrier))
    finally:
        journal.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
