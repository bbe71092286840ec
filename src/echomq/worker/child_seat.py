"""What a task's `Context` stands on in a process of its own: what it reports goes through the worker."""

from collections.abc import Callable, Mapping
from typing import Literal, NoReturn, TypeVar

from echomq.errors import EchoMQError, InvalidOptionError
from echomq.ids import JobId
from echomq.tasks import TaskRequest
from echomq.worker.process_talk import RunRequest, UpdateReply, UpdateRequest
from echomq.worker.seat import decode_checkpoint, encode_checkpoint, encode_log_line, encode_progress

__all__ = ["IpcContextBackend"]

T = TypeVar("T")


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
