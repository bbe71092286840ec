"""Messages between a worker and its task processes.

    worker                      task process
    LoadRequest ------------->                  before the process's first job of each task
                <-------------  RunResult       the task is imported
    RunRequest  ------------->                  the attempt and its timeout start
                <-------------  UpdateRequest   progress, output or step; any number of times
    UpdateReply ------------->
                <-------------  WaitReport      the task is waiting for a result; any number of times
    UpdateReply ------------->
                <-------------  RunResult
    HookRequest ------------->                  only after a result that says `kept`
                <-------------  RunResult       the outcome hooks have run; not sent if none were due

Each message is one frame of `_utils/framing.py`. Nothing is pickled. Every message from a task process carries the
`run_id` of its request, so a late message cannot be attributed to the next job.

A task process does not read the socket while its task computes. The two sides therefore also share a small block of
memory, whose layout is at the end of this file.
"""

import mmap
import signal
import struct
import sys
import threading
import zlib
from collections.abc import Sequence
from enum import IntEnum
from types import ModuleType
from typing import Final, Literal, Self

import msgspec

from echomq._failures.remote import ExceptionInfo
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.attempt.outcome import BuryAction, DeferAction, ReleaseAction, RetryAction, RetryDefaults
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.execution.hooks import HookCall
from echomq.engine.worker.job import ActiveBatch, ActiveJob, EarlierAttempts, Tick
from echomq.errors import InvalidTaskError
from echomq.features.output.writer import OutputChange
from echomq.features.steps.replay import JournalReply
from echomq.features.task_api.task import Task
from echomq.features.task_processes.code_files import FileState
from echomq.features.task_processes.debugging import MAX_DUMP_BYTES
from echomq.protocol.keys import QueueKeys
from echomq.protocol.steps.records import NewRecord
from echomq.protocol.validation import MAX_PROGRESS_BYTES

PROCESS_MARKER: Final = "echomq-process"
"""A command-line argument that identifies task processes that are not forks, for example in `ps`."""

IS_TASK_PROCESS: Final = threading.Event()
"""Set in a task process, before it imports the application."""

if sys.platform != "win32":
    INTERRUPT_SIGNAL: Final = signal.SIGURG
    """Sent by the worker after it has set `SharedFlag.IS_INTERRUPTED`. Operators have no reason to send it."""

# The middleware hooks that only a task process can run for its jobs. The worker can stand in for the outcome hooks.
TASK_PROCESS_HOOKS: Final = ("on_enqueue", "around_send", "around", "on_process_start", "on_process_stop")

MAX_REQUEST_BYTES: Final = 2**32 - 1
"""The most that a frame can hold. A request has the payloads of a whole batch."""

_MIN_LIFESPAN_TIMEOUT_S: Final = 5.0
_LIFESPAN_TIMEOUT_FACTOR: Final = 10
"""Lifespans that take this many times as long as in the worker process are probably waiting for that process's lock."""


class LoadRequest(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """Asks a task process to import the application and a task, which `module` and `qualname` locate."""

    task_name: str
    module: str
    qualname: str
    retry_defaults: RetryDefaults
    middleware: dict[str, str] = {}
    """The worker's middleware that has hooks for task processes: class name to the module that adds it."""
    has_fallback: bool = False
    """Whether the worker process runs the task if no task process can."""
    enters_lifespans: bool = True
    """False if the worker has other lifespans than its application."""
    lifespan_timeout_s: float = 0.0
    reuses_process: bool = True
    expected_files: dict[str, FileState] | None = None
    """In the first request to a process that has to run the worker's release, the `CodeFiles.states`."""
    run_id: int = 0

    @classmethod
    def for_task(
        cls, task: TaskDefinition, retry_defaults: RetryDefaults, middleware: dict[str, str], lifespans_s: float | None
    ) -> Self:
        """Build the request, given `MiddlewareStack.origins` and the worker's `WorkerResources.lifespans_s`."""
        timeout_s = _MIN_LIFESPAN_TIMEOUT_S + _LIFESPAN_TIMEOUT_FACTOR * (lifespans_s or 0)
        location = (task.function.__module__, task.function.__qualname__) if task.requires_process else ("", "")
        has_fallback, enters_lifespans = not task.requires_process, lifespans_s is not None
        return cls(
            task.name,
            *location,
            retry_defaults,
            middleware,
            has_fallback,
            enters_lifespans,
            timeout_s,
            task.reuses_process,
        )


class RunRequest(msgspec.Struct, frozen=True, kw_only=True, array_like=True, tag=1):
    """Asks a task process to run one attempt."""

    task_name: str
    queue: str
    job_id: str
    lane: str | None
    token: int
    claim_id: str = ""
    payload: bytes | None
    is_forwarded: bool = False
    """Whether the worker has not decoded the arguments, and has yet to find out if they are invalid."""
    checkpoint: bytes | None
    earlier: EarlierAttempts
    tick: Tick | None = None
    max_attempts: int | None = None
    key_prefix: bytes = QueueKeys("default").base
    needs_result: bool = False
    """Whether a hook receives the return value, even if it is not stored."""
    items: "list[RunRequest] | None" = None
    """For a batch, the request of each of its jobs."""
    run_id: int = 0
    """Assigned when the request is sent, counting from 1 for each process."""


class HookRequest(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Asks a task process to run the outcome hooks of the attempts that it has kept, and then to forget those."""

    calls: Sequence[HookCall]
    run_id: int = 0


Request = LoadRequest | RunRequest | HookRequest


class UpdateRequest(msgspec.Struct, frozen=True, tag=True):
    """Asks the worker to send progress or output, to store a step, or to load the stored steps (the journal)."""

    run_id: int
    kind: Literal["progress", "output", "journal"]
    data: bytes = b""
    record: NewRecord | None = None
    change: OutputChange | None = None
    item: int | None = None
    number: int = 0


class WaitReport(msgspec.Struct, frozen=True, tag=True):
    """Asks the worker whether waiting for a job's result is a deadlock."""

    run_id: int
    queue: str
    job_id: str
    started_at: float
    deadline: float
    number: int = 0


class UpdateReply(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Reports whether the task should stop, and whether the update failed."""

    stop_event: Event | None = None
    stop_message: str | None = None
    error: str | ExceptionInfo | None = None
    is_fork: bool = False
    """Whether the request was not sent, because its process is a fork that the task has made."""
    exhausted_resource: str | None = None
    """Set if a `WaitReport` revealed a deadlock."""
    is_lane_deadlock: bool = False
    journal: JournalReply = "lost"
    """The reply to a request that concerns the journal."""
    number: int = 0
    """The number of the request. If a task's signal handler raises during the wait, the reply is read much later."""


class RunResult(msgspec.Struct, tag=True, omit_defaults=True):
    """Reports the outcome of an attempt, and the state that the process was left in."""

    run_id: int
    value: bytes | None = None
    """The encoded return value, if the task stores results or the request needs it."""
    failure: RetryAction | DeferAction | BuryAction | ReleaseAction | None = None
    """The action for the task's exception, or None if the task returned. A release means that it obeyed a stop."""
    error: ExceptionInfo | None = None
    """The task's exception."""
    recorded_retry: tuple[ExceptionInfo, int] | None = None
    """The error and the delay in milliseconds that the task passed to `Context.record_retry` before it returned."""
    has_standard_streams: bool = True
    """False if the task has closed stdin, stdout or stderr. The worker then replaces the process."""
    has_ended_program: bool = False
    """Whether a subprocess of the task ended during a failed attempt, which a shutdown signal may have caused."""
    cpu_time: float | None = None
    """The CPU seconds that the process, and the programs that it has waited for, used during the attempt."""
    kept: tuple[str, ...] | None = None
    """The names of the outcome hooks that the process has, if it has kept the attempt and expects a `HookRequest`."""
    items: "list[RunResult] | None" = None
    """The outcome of each of `RunRequest.items`. None if `error` has ended the batch before that could be chosen."""
    is_missing: bool = False
    """After a `LoadRequest`, whether the task is one that only the worker process has."""
    changed_file: str | None = None
    """After a `LoadRequest`, a file that is not as expected. The process must then run no job."""
    imported_files: dict[str, FileState] | None = None
    """The files that the process has imported, and that the worker may not know of."""


ProcessMessage = UpdateRequest | WaitReport | RunResult


class SharedFlag(IntEnum):
    """The offsets of the bytes that a worker and a task process share, which cost no message or wake-up."""

    HAS_READ_REQUEST = 0
    """Cleared by the worker and set by the process. After a crash, it shows whether the job can be the cause."""
    IS_INTERRUPTED = 1
    """Set by the worker after it writes `SHARED_STOP_REASON`. A signal alone could arrive before there is a handler."""
    WANTS_STACK = 2
    """Set by the worker before SIGUSR1, and cleared by the process when it has written to `SHARED_STACK`."""
    IS_STOPPING = 3
    """Set by the worker when it begins to shut down."""
    IS_ASKED_TO_STOP = 4
    """Set as well, unless the worker is only recycling its own process."""
    IS_IN_STEP = 5
    """Set by the process while a durable step runs."""
    IS_COMMITTING = 6
    """Set by the process while its interrupted task is in a database commit."""
    IS_EXITING_LIFESPANS = 7
    """Set by the process when its lifespans begin to exit. It then gets no further job, and more time to exit."""
    READS_REPORTS = 8
    """Set by the worker while it looks for the running attempt's progress reports in `SHARED_REPORT`."""


SHARED_STOP_REASON: Final = slice(len(SharedFlag), 2048)
"""The part of the shared memory after the flags: the event that stops the job, a space and its message."""

SHARED_STACK: Final = slice(SHARED_STOP_REASON.stop, 10_240)
"""The next part: the running job's id, a newline and its stack."""

_REPORT_HEADER: Final = struct.Struct("QII")  # The report's number, size and checksum.

SHARED_REPORT: Final = slice(SHARED_STACK.stop, SHARED_STACK.stop + _REPORT_HEADER.size + MAX_PROGRESS_BYTES)
"""The next part: the latest progress report. The worker can read it even while the task holds the GIL."""

SHARED_NOTICES: Final = slice(SHARED_REPORT.stop, 1 << 20)
"""The next part: the stop reasons that raise no exception (`append_notice`). Only the pages in use take memory."""

SHARED_CRASH_DUMP: Final = slice(SHARED_NOTICES.stop, SHARED_NOTICES.stop + MAX_DUMP_BYTES)
"""The rest of that memory: the stack at a fatal signal, which the process writes through the underlying file."""

_MAX_NOTICE_LENGTH: Final = 2_000


def write_shared(memory: mmap.mmap, part: slice, text: str) -> None:
    """Store as much of a string as fits in a part of the shared memory."""
    size = part.stop - part.start
    memory[part] = text.encode(errors="replace")[:size].ljust(size, b"\0")


def read_shared(memory: mmap.mmap, part: slice) -> str:
    """Return the text that `write_shared` has stored."""
    return memory[part].rstrip(b"\0").decode(errors="replace")


def pack_report(number: int, report: bytes) -> bytes:
    """Return the start of `SHARED_REPORT` for a report. Its `number` tells it from an equal report before it."""
    return _REPORT_HEADER.pack(number, len(report), zlib.crc32(report, number)) + report


class ReportReader:
    """Reads the reports that one attempt writes to `SHARED_REPORT`. Create it before the attempt writes the first."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._number = _REPORT_HEADER.unpack_from(memory, SHARED_REPORT.start)[0]

    def __call__(self) -> bytes | None:
        """Return the latest report if it is new. One that is being overwritten is skipped, as a newer one follows."""
        content = self._memory[SHARED_REPORT]
        number, size, checksum = _REPORT_HEADER.unpack_from(content)
        report = content[_REPORT_HEADER.size : _REPORT_HEADER.size + size]
        if number == self._number or zlib.crc32(report, number) != checksum:
            return None
        self._number = number
        return report


def find_task(module: ModuleType, qualname: str, name: str) -> Task[..., object]:
    """Find a task in a module by its function's qualified name or by its task name, or raise `InvalidTaskError`."""
    target: object = module
    for attribute in qualname.split("."):
        target = getattr(target, attribute, None)
    if isinstance(target, Task) and target.name == name:
        return target
    for value in vars(module).values():
        if isinstance(value, Task) and value.name == name:
            return value
    raise InvalidTaskError(
        name, f"a process task must be defined at module level, but it was not found in {module.__name__}"
    )


def append_notice(memory: mmap.mmap, job: ActiveJob) -> None:
    """Add a line with a job's stop reason to `SHARED_NOTICES`, unless that is full.

    A signal could make a native call of the task fail, so the task process reads the notices whenever its task asks
    whether it should stop. Lines are only appended to zeroed memory, so the reader needs no lock.
    """
    assert job.stop_reason is not None
    event, message = job.stop_reason
    line = _notice_key(job) + msgspec.json.encode((event, message[:_MAX_NOTICE_LENGTH])) + b"\n"
    start = memory.find(b"\0", SHARED_NOTICES.start)
    if start + len(line) < SHARED_NOTICES.stop:
        memory[start : start + len(line)] = line


def read_notice(memory: mmap.mmap, job: ActiveJob) -> None:
    """Record the latest stop reason that `append_notice` has stored for a job."""
    if not memory[SHARED_NOTICES.start]:
        return
    key, lines = _notice_key(job), memory[SHARED_NOTICES.start : memory.find(b"\0", SHARED_NOTICES.start)]
    _, is_found, rest = lines.rpartition(key)
    line, is_complete, _ = rest.partition(b"\n")
    if is_found and is_complete:
        job.record_stop(*msgspec.json.decode(line, type=StopReason))


def clear_notices(memory: mmap.mmap) -> None:
    """Remove the notices of the previous attempt."""
    if memory[SHARED_NOTICES.start]:
        end = memory.find(b"\0", SHARED_NOTICES.start)
        memory[SHARED_NOTICES.start : end] = bytes(end - SHARED_NOTICES.start)


def _notice_key(job: ActiveJob) -> bytes:
    return b"\nbatch " if type(job) is ActiveBatch else b"\n%s " % job.job_id.encode()
