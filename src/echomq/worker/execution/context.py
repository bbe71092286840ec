"""What a task's `Context` stands on while a worker runs it.

What a task's `Context` stands on in a process of its own: what it reports goes through the worker.
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal, NoReturn, TypeVar

import msgspec

from echomq.errors import EchoMQError, InvalidOptionError, InvalidResultError
from echomq.protocol.ids import JobId
from echomq.tasks import TaskRequest
from echomq.tasks.serialization.codecs import describe_codec_error, encode
from echomq.worker.execution.dependencies import find_resource
from echomq.worker.execution.ipc import RunRequest, UpdateReply, UpdateRequest
from echomq.worker.job import ActiveJob, QueueResources, RawContext

__all__ = [
    "IpcContextBackend",
    "LocalContextBackend",
    "decode_checkpoint",
    "encode_checkpoint",
    "encode_log_line",
    "encode_progress",
    "encode_yielded",
]


T = TypeVar("T")


class LocalContextBackend(msgspec.Struct, eq=False):  # cheap to make: there is one for each job
    """One run of a task: a `tasks.context.Seat`. `_kept` is the checkpoint."""

    _hold: ActiveJob
    _desk: QueueResources
    _request: TaskRequest
    _given: Mapping[type, object]
    _kept: bytes | None

    @property
    def job_id(self) -> JobId:
        """The job's id."""
        return self._hold.job_id

    @property
    def attempt(self) -> int:
        """The number of this attempt."""
        return self._hold.token

    @property
    def checkpoint(self) -> object:
        """What was kept last."""
        return None if self._kept is None else decode_checkpoint(self._kept)

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._desk.jobs.queue

    @property
    def lane(self) -> str | None:
        """The lane that the job waited in."""
        return self._hold.lane

    @property
    def task(self) -> str:
        """The task's name."""
        return self._request.definition.name

    @property
    def headers(self) -> Mapping[str, str]:
        """The caller's headers."""
        return self._request.headers

    @property
    def timeout_ms(self) -> int | None:
        """How long this attempt may take."""
        return self._request.timeout_ms

    @property
    def cancelled(self) -> str | None:
        """Why the handler is to end, or None."""
        hold = self._hold
        why = hold.lost_reason or hold.abort_reason or ("the worker is stopping" if hold.cancelled_by_worker else None)
        if why is not None:
            hold.abort_observed = True
        return why

    @property
    def stopping(self) -> bool:
        """Whether the worker is stopping."""
        return self._desk.is_stopping

    def given(self, wants: type[T]) -> T:
        """Return what the lifespan gave of a type."""
        value = find_resource(self._given, wants)
        if value is not None:
            return value  # type: ignore[return-value]  # it is filed under its own type
        known = ", ".join(kind.__name__ for kind in self._given) or "none does"
        raise InvalidOptionError("Context.get", wants.__name__, f"a type that a lifespan gives: {known}")

    async def progress(self, fraction: float | None, message: str | None) -> None:
        """Store and publish how far the job is."""
        await RawContext(self._hold, self._desk).progress(encode_progress(fraction, message))

    def progress_sync(self, fraction: float | None, message: str | None) -> None:
        """As `progress`, for plain functions."""
        RawContext(self._hold, self._desk).progress_sync(encode_progress(fraction, message))

    async def log(self, line: str) -> None:
        """Append a line to the job's log."""
        await RawContext(self._hold, self._desk).log(encode_log_line(line))

    def log_sync(self, line: str) -> None:
        """As `log`, for plain functions."""
        RawContext(self._hold, self._desk).log_sync(encode_log_line(line))

    async def save(self, value: object) -> None:
        """Keep a value for a later attempt."""
        kept = encode_checkpoint(value)
        self._hold.check_verdict(await self._desk.jobs.save_checkpoint(self.job_id, self._hold.token, kept))
        self._kept = kept

    def save_sync(self, value: object) -> None:
        """As `save`, for plain functions."""
        kept = encode_checkpoint(value)
        self._hold.check_verdict(self._desk.jobs_sync().save_checkpoint(self.job_id, self._hold.token, kept))
        self._kept = kept


def encode_log_line(line: str) -> bytes:
    """Return a line of a log. Raises `InvalidOptionError` for what is no text."""
    if not isinstance(line, str):
        raise InvalidOptionError("line", line, "a str")
    return line.encode("utf-8", "replace")


def encode_progress(fraction: float | None, message: str | None) -> bytes:
    """Return how far a job is as JSON: an object with `fraction` and `message`, each only if it is given."""
    told: dict[str, Any] = {}
    if fraction is not None:
        if not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise InvalidOptionError("fraction", fraction, "a number from 0 to 1, and words go to `message=`")
        told["fraction"] = fraction
    if message is not None:
        told["message"] = str(message)
    return msgspec.json.encode(told)


def encode_yielded(request: TaskRequest, value: object) -> bytes:
    """Return what a generator yielded, as progress: a number from 0 to 1 is how far it is, else a value."""
    if isinstance(value, float) and 0 <= value <= 1:
        return encode_progress(value, None)
    if isinstance(value, str):
        return encode_progress(None, value)
    try:
        return b'{"value":' + encode("json", value) + b"}"
    except Exception as error:
        told = f"yielded a value of the type {type(value).__name__}, which cannot be encoded: {describe_codec_error(error)}"
        raise InvalidResultError(request.definition.name, told) from error


def encode_checkpoint(value: object) -> bytes:
    """Return a value as JSON. Raises `InvalidPayloadError` for one that has no such form."""
    try:
        return msgspec.json.encode(value)
    except Exception as error:
        raise InvalidOptionError("checkpoint", value, "a value that JSON can express") from error


def decode_checkpoint(checkpoint: bytes) -> object:
    """Return a checkpoint as plain values, or as the bytes that somebody else kept."""
    try:
        value: object = msgspec.json.decode(checkpoint)
    except msgspec.DecodeError:
        return checkpoint
    return value


class IpcContextBackend:
    """One run of a task: a `tasks.context.Seat`. `ask` tells the worker something and returns its answer."""

    __slots__ = (
        "_ask",
        "_number",
        "attempt",
        "cancelled",
        "checkpoint",
        "headers",
        "job_id",
        "lane",
        "queue",
        "stopping",
        "task",
        "timeout_ms",
    )

    def __init__(self, order: RunRequest, request: TaskRequest, ask: Callable[[UpdateRequest], UpdateReply]) -> None:
        self._ask = ask
        self._number = order.number
        self.job_id: JobId = JobId.parse(order.job)
        self.queue = order.queue
        self.lane = order.lane
        self.task = order.task
        self.attempt = order.token
        self.headers: Mapping[str, str] = request.headers
        self.timeout_ms = request.timeout_ms
        self.checkpoint: object = None if order.checkpoint is None else decode_checkpoint(order.checkpoint)
        # A process is ended by force, so there is nothing to look at: only what it reports may be refused.
        self.cancelled: str | None = None
        self.stopping = False

    def given(self, wants: type[T]) -> T:
        """Raise `InvalidOptionError`: what the lifespan gave lives in the worker's process."""
        raise InvalidOptionError("Context.get", wants.__name__, "nothing with `cpu=True`: it stays with the worker")

    async def progress(self, fraction: float | None, message: str | None) -> None:
        """Raise: there is no event loop here."""
        self._no_loop("progress")

    def progress_sync(self, fraction: float | None, message: str | None) -> None:
        """Store and publish how far the job is."""
        self._tell("progress", encode_progress(fraction, message))

    async def log(self, line: str) -> None:
        """Raise: there is no event loop here."""
        self._no_loop("log")

    def log_sync(self, line: str) -> None:
        """Append a line to the job's log."""
        self._tell("log", encode_log_line(line))

    async def save(self, value: object) -> None:
        """Raise: there is no event loop here."""
        self._no_loop("checkpoint")

    def save_sync(self, value: object) -> None:
        """Keep a value for a later attempt."""
        kept = encode_checkpoint(value)
        self._tell("checkpoint", kept)
        self.checkpoint = decode_checkpoint(kept)

    def _tell(self, what: Literal["progress", "log", "checkpoint"], value: bytes) -> None:
        told = self._ask(UpdateRequest(self._number, what, value))
        if told.error is not None:
            raise EchoMQError(told.error)
        self.cancelled = told.lost or self.cancelled

    def _no_loop(self, name: str) -> NoReturn:
        raise InvalidOptionError(f"Context.{name}", "awaited", f"`{name}_sync` in a process")
