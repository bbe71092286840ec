"""Messages between a worker and its task processes, and the framing that the supervisor also uses.

    worker                      task process
    RunRequest  ------------->
                <-------------  UpdateRequest   "start", if the server has to know before the task is called
    UpdateReply ------------->
                <-------------  RunStarted      the task is imported and its timeout starts
                <-------------  UpdateRequest   progress, log or checkpoint; any number of times
    UpdateReply ------------->
                <-------------  WaitReport      the task is waiting for a result; any number of times
    UpdateReply ------------->
                <-------------  RunResult

A frame is a 4-byte big-endian length followed by a MessagePack body. Nothing is pickled. Every message from a task
process carries the `run_id` of its request, so a late message cannot be attributed to the next job.
"""

import asyncio
import socket
from typing import Final, Literal, Self

import msgspec

from echomq.tasks.context import UpdateKind
from echomq.tasks.workflows.children import ChildWorkflows
from echomq.worker.attempt.outcome import BuryAction, DeferAction, RetryAction, RetryDefaults
from echomq.worker.execution.remote_errors import ExceptionInfo
from echomq.worker.job import ActiveJob

__all__ = [
    "TASK_PROCESS_HOOKS",
    "ProcessMessage",
    "RunRequest",
    "RunResult",
    "RunStarted",
    "UpdateReply",
    "UpdateRequest",
    "WaitReport",
    "encode_frame",
    "read_frame",
    "recv_frame",
]

MAX_FRAME_BYTES: Final = 256 * 1024 * 1024
TASK_PROCESS_HOOKS: Final = ("on_enqueue", "around_send", "around", "on_process_start", "on_process_stop")
_HEADER_BYTES: Final = 4
_MAX_RECV_BYTES: Final = 1024 * 1024


class RunRequest(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Asks a task process to run one attempt. `module` and `qualname` locate the task."""

    module: str
    qualname: str
    task_name: str
    queue: str
    job_id: str
    lane: str | None
    token: int
    counted_attempts: int
    payload: bytes | None
    checkpoint: bytes | None
    retry_defaults: RetryDefaults
    unstarted_claims: int = 0
    max_attempts: int | None = None
    shard: int = 0
    children: ChildWorkflows | None = None
    middleware: dict[str, str] = {}
    """The worker's middleware that has hooks for task processes: class name to the module that adds it."""
    needs_result: bool = False
    """Whether a hook receives the return value, even if it is not stored."""
    reports_start: bool = False
    """Whether the process must send a "start" update and wait for the reply before it calls the task."""
    late_at: float | None = None
    """The monotonic time after which it must do so in any case."""
    run_id: int = 0
    """Assigned when the request is sent, counting from 1 for each process."""

    @classmethod
    def for_job(
        cls,
        job: ActiveJob,
        shard: int,
        retry_defaults: RetryDefaults,
        middleware: dict[str, str],
        *,
        needs_result: bool = False,
        reports_start: bool = False,
        late_at: float | None = None,
    ) -> Self:
        """Build the request for a prepared job. `middleware` comes from `MiddlewareStack.origins`."""
        assert job.request is not None
        function = job.request.definition.function
        return cls(
            module=function.__module__,
            qualname=function.__qualname__,
            task_name=job.task_name,
            queue=job.queue,
            job_id=str(job.job_id),
            lane=job.lane,
            token=job.token,
            counted_attempts=job.counted_attempts,
            payload=job.payload,
            checkpoint=job.checkpoint_data,
            retry_defaults=retry_defaults,
            unstarted_claims=job.earlier.unstarted_claims,
            max_attempts=job.max_attempts,
            shard=shard,
            children=job.children,
            middleware=middleware,
            needs_result=needs_result,
            reports_start=reports_start,
            late_at=late_at,
        )


class RunStarted(msgspec.Struct, frozen=True, tag=True):
    """Reports that the task is imported and is about to be called."""

    run_id: int


class UpdateRequest(msgspec.Struct, frozen=True, tag=True):
    """Asks the worker to send progress, a log line, a checkpoint or the start of the attempt to the server."""

    run_id: int
    kind: UpdateKind | Literal["start"]
    data: bytes


class WaitReport(msgspec.Struct, frozen=True, tag=True):
    """Asks the worker whether waiting for a job's result is a deadlock."""

    run_id: int
    queue: str
    job_id: str


class UpdateReply(msgspec.Struct, frozen=True, tag=True):
    """Reports whether the task should stop, and whether the update failed."""

    stop_message: str | None = None
    error: str | None = None
    exhausted_resource: str | None = None
    """Set if a `WaitReport` revealed a deadlock."""


class RunResult(msgspec.Struct, tag=True):
    """Reports the outcome of an attempt, and the state that the process was left in."""

    run_id: int
    value: bytes | None = None
    """The encoded return value, if the task stores results or the request needs it."""
    failure: RetryAction | DeferAction | BuryAction | None = None
    """The action for the task's exception, or None if the task returned."""
    error: ExceptionInfo | None = None
    rss_bytes: int = 0
    """0 unless the pool has a memory limit."""
    has_standard_streams: bool = True
    has_ended_program: bool = False
    """Whether a program of the task process ended during a failed attempt."""


ProcessMessage = RunStarted | UpdateRequest | WaitReport | RunResult


def encode_frame(message: object) -> bytes:
    """Encode a message as a frame. Raises `ValueError` if it is too large."""
    body = msgspec.msgpack.encode(message)
    return _check_length(len(body)).to_bytes(_HEADER_BYTES, "big") + body


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read one frame and return its body.

    Raises:
        EOFError: The peer closed the connection.
        ValueError: The length is invalid, so something else has written to the socket.
    """
    header = await reader.readexactly(_HEADER_BYTES)
    return await reader.readexactly(_check_length(int.from_bytes(header, "big")))


def recv_frame(sock: socket.socket) -> bytes:
    """Synchronous version of `read_frame`, for a blocking socket."""
    header = _recv_exactly(sock, _HEADER_BYTES)
    return _recv_exactly(sock, _check_length(int.from_bytes(header, "big")))


def _check_length(length: int) -> int:
    if length > MAX_FRAME_BYTES:
        raise ValueError(f"a message of {length} bytes exceeds the IPC limit of {MAX_FRAME_BYTES} bytes")
    return length


def _recv_exactly(sock: socket.socket, size: int) -> bytes:
    first = sock.recv(min(size, _MAX_RECV_BYTES))
    if len(first) == size:
        return first
    data = bytearray(first)
    while len(data) < size:
        chunk = sock.recv(min(size - len(data), _MAX_RECV_BYTES))
        if not chunk:
            raise EOFError
        data += chunk
    return bytes(data)
