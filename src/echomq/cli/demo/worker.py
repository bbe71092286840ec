"""A worker process of the demo: ``python -m echomq.cli.demo.worker``.

The demo writes one line of orders to its standard input and keeps that open. Another line, ``go``, lets a held job go
on; the end of the input means stop, so no worker outlives the demo, however that ends. When it can serve, the worker
writes ``ready`` to its standard output.

What a job of the demo does: read one file, count its bytes and lines, and take its SHA-256.

The payload is the path and the result are the facts, both as MessagePack of a declared shape. The demo reads every file
with the same function in its own process, which no worker has a part in: that is what results are compared with.

What each worker was doing, told in a way that survives its death: one record for each job that it starts.

A record is one write to the end of a file, so it is there as soon as the job starts, whole, whatever happens to the
process next. The demo reads the files to know which jobs a killed worker had in hand, and when each job first started.
A pipe would do the same until nobody reads it, and then it would hold the worker up.
"""

import asyncio
import hashlib
import os
import signal
import struct
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final, Protocol

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.app import EchoMQ
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.worker import Worker, WorkerOptions

__all__ = [
    "DemoWorkerConfig",
    "DigestHandler",
    "FileDigest",
    "FileJob",
    "Gate",
    "JournalEntry",
    "JournalReader",
    "JournalWriter",
    "KillGate",
    "RunningJob",
    "decode_digest",
    "digest_file",
    "encode_job",
    "main",
    "serve",
]


_RECORD: Final = struct.Struct(">14sQQ")


@dataclass(frozen=True, slots=True)
class JournalEntry:
    """A worker started this attempt of a job, at an instant of this machine's clock, in Unix ms."""

    job_id: JobId
    token: Token
    at_ms: int


class JournalWriter:
    """The worker's end. Safe to use from several threads."""

    def __init__(self, path: Path, *, clock: Clock = SYSTEM_CLOCK) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._clock = clock
        self._lock = threading.Lock()
        self._count = 0

    def append(self, job: JobId, token: Token) -> int:
        """Note that an attempt starts, and return how many this worker has started with it."""
        with self._lock:
            os.write(self._fd, _RECORD.pack(job, token, self._clock.unix_ms()))
            self._count += 1
            return self._count

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)


class JournalReader:
    """The demo's end. A file that is not there yet reads as empty."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def count(self) -> int:
        """Return how many jobs were started so far. Costs one look at the file's size."""
        try:
            return self._path.stat().st_size // _RECORD.size
        except FileNotFoundError:
            return 0

    def read(self) -> list[JournalEntry]:
        """Return every record so far, in order of starting."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            return []
        whole = len(content) // _RECORD.size * _RECORD.size
        return [
            JournalEntry(JobId.parse(job), Token(token), at_ms)
            for job, token, at_ms in _RECORD.iter_unpack(content[:whole])
        ]


CHUNK_BYTES: Final = 1024 * 1024
"""How much of a file is in memory at once."""

_CAREFUL: Final = ("O_NONBLOCK", "O_CLOEXEC", "O_NOFOLLOW")


class FileJob(msgspec.Struct, frozen=True, array_like=True):
    """The payload: which file."""

    path: bytes


class FileDigest(msgspec.Struct, frozen=True, array_like=True):
    """The result. A last line without an end counts as a line. `trouble` says why the file could not be read, if so."""

    size_bytes: int
    lines: int
    sha256: bytes
    error: str = ""


class RunningJob(Protocol):
    """What the handler needs of `echomq.Context`."""

    @property
    def job_id(self) -> JobId: ...  # noqa: D102 - the names say it
    @property
    def attempt(self) -> int: ...  # noqa: D102
    @property
    def payload(self) -> bytes | None: ...  # noqa: D102


class Gate(Protocol):
    """Called with the number of jobs that this worker has started; may keep the caller for a moment."""

    def __call__(self, started: int) -> None:
        """Return when the job may go on."""
        ...


class DigestHandler:
    """The handler of one worker process: notes that it starts the job, reads the file, returns the facts."""

    def __init__(self, journal: JournalWriter, gate: Gate) -> None:
        self._journal = journal
        self._gate = gate

    def handle(self, run: RunningJob) -> bytes:
        """Read the job's file and return its facts. Runs in a thread, several at once."""
        started = self._journal.append(run.job_id, Token(run.attempt))
        self._gate(started)
        job = msgspec.msgpack.decode(run.payload or b"", type=FileJob)
        return msgspec.msgpack.encode(digest_file(job.path))


def encode_job(path: bytes) -> bytes:
    """Return the payload of the job for a file."""
    return msgspec.msgpack.encode(FileJob(path))


def decode_digest(result: bytes) -> FileDigest | None:
    """Return the facts of a kept result, or None for bytes that no demo worker wrote."""
    try:
        return msgspec.msgpack.decode(result, type=FileDigest)
    except msgspec.DecodeError:
        return None


def digest_file(path: bytes) -> FileDigest:
    """Read a file in chunks and return its facts. Never raises for a file that cannot be read."""
    size_bytes = lines = 0
    digest = hashlib.sha256()
    last = b"\n"
    try:
        with open(path, "rb", buffering=0, opener=_open) as file:
            while chunk := file.read(CHUNK_BYTES):
                size_bytes += len(chunk)
                lines += chunk.count(b"\n")
                digest.update(chunk)
                last = chunk[-1:]
    except OSError as error:
        return FileDigest(0, 0, b"", error.strerror or type(error).__name__)
    return FileDigest(size_bytes, lines + (last != b"\n"), digest.digest())


def _open(path: str, flags: int) -> int:
    # A file may have become a link or a pipe since it was found: neither is followed, and nobody waits for a writer.
    for name in _CAREFUL:
        flags |= getattr(os, name, 0)
    return os.open(path, flags)


_HOLD_S: Final = 20.0


class DemoWorkerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker is told: where the jobs are, and how to treat them.

    `hold_at`: the job that it starts as its so-manieth is held until the demo says go; None holds none.
    """

    url: str
    queue: str
    journal: str
    lease_ms: int
    beat_ms: int
    result_ttl_ms: int
    hold_at: int | None = None


class KillGate:
    """Keeps the thread of one job until it is let go, so that even a small run has a middle to be killed in.

    The other threads go on. A worker that nobody lets go or kills goes on by itself after a while.
    """

    def __init__(self, at: int | None) -> None:
        self._at = at
        self._may_go = threading.Event()

    def __call__(self, started: int) -> None:
        """Wait if this is the job to hold."""
        if started == self._at:
            self._may_go.wait(_HOLD_S)

    def let_go(self) -> None:
        """Let the held job go on, and hold none from now on."""
        self._may_go.set()


async def serve(orders: DemoWorkerConfig, commands: IO[bytes], reader: DigestHandler, holder: KillGate) -> None:
    """Work until the input ends."""
    options = WorkerOptions(
        lease=orders.lease_ms / 1000,
        poll_interval=2 * orders.beat_ms / 1000,
        result_ttl=orders.result_ttl_ms / 1000,
        # On a machine that stands still for seconds, short leases lapse although nobody was killed. That is no failure.
        max_attempts=10,
        reap_interval=0.25,
        shutdown_timeout=5,
    )
    async with EchoMQ(orders.url) as app:
        worker = Worker.raw(app, orders.queue, reader.handle, options=options)
        # A daemon, because a read of the input cannot be called off.
        threading.Thread(target=_obey, args=(commands, worker, holder), daemon=True).start()
        print("ready", flush=True)
        await worker.run()


def _obey(commands: IO[bytes], worker: Worker, holder: KillGate) -> None:
    for line in commands:
        if line == b"go\n":
            holder.let_go()
    holder.let_go()
    worker.stop()


def main() -> int:
    """Read the orders and follow them."""
    # Ctrl-C in a terminal reaches the whole group; the demo decides when its workers stop.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # Unbuffered: a thread that still reads a buffered input when Python ends is a fatal error.
    commands = open(0, "rb", buffering=0, closefd=False)  # noqa: SIM115 - standard input stays open
    orders = msgspec.json.decode(commands.readline(), type=DemoWorkerConfig)
    journal = JournalWriter(Path(orders.journal))
    holder = KillGate(orders.hold_at)
    try:
        asyncio.run(serve(orders, commands, DigestHandler(journal, holder), holder))
    finally:
        journal.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
