"""What a task's `Context` stands on while a worker runs it."""

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from echomq.errors import InvalidOption, UnfitResult
from echomq.ids import JobId
from echomq.tasks import Request
from echomq.tasks.encoding import encode, sentence_of
from echomq.worker.context import Desk, Run
from echomq.worker.hold import Hold
from echomq.worker.injection import given_of

__all__ = ["RunSeat", "checkpoint_bytes", "line_bytes", "progress_bytes", "readable", "yielded_bytes"]

T = TypeVar("T")


class RunSeat(msgspec.Struct, eq=False):  # cheap to make: there is one for each job
    """One run of a task: a `tasks.context.Seat`. `_kept` is the checkpoint."""

    _hold: Hold
    _desk: Desk
    _request: Request
    _given: Mapping[type, object]
    _kept: bytes | None

    @property
    def job(self) -> JobId:
        """The job's id."""
        return self._hold.job

    @property
    def attempt(self) -> int:
        """The number of this attempt."""
        return self._hold.token

    @property
    def checkpoint(self) -> object:
        """What was kept last."""
        return None if self._kept is None else readable(self._kept)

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
        why = hold.lost or hold.told or ("the worker is stopping" if hold.is_cancelled else None)
        if why is not None:
            hold.is_aware = True
        return why

    @property
    def stopping(self) -> bool:
        """Whether the worker is stopping."""
        return self._desk.is_stopping

    def given(self, wants: type[T]) -> T:
        """Return what the lifespan gave of a type."""
        value = given_of(self._given, wants)
        if value is not None:
            return value  # type: ignore[return-value]  # it is filed under its own type
        known = ", ".join(kind.__name__ for kind in self._given) or "none does"
        raise InvalidOption("Context.get", wants.__name__, f"a type that a lifespan gives: {known}")

    async def progress(self, fraction: float | None, message: str | None) -> None:
        """Store and publish how far the job is."""
        await Run(self._hold, self._desk).progress(progress_bytes(fraction, message))

    def progress_sync(self, fraction: float | None, message: str | None) -> None:
        """As `progress`, for plain functions."""
        Run(self._hold, self._desk).progress_blocking(progress_bytes(fraction, message))

    async def log(self, line: str) -> None:
        """Append a line to the job's log."""
        await Run(self._hold, self._desk).log(line_bytes(line))

    def log_sync(self, line: str) -> None:
        """As `log`, for plain functions."""
        Run(self._hold, self._desk).log_blocking(line_bytes(line))

    async def save(self, value: object) -> None:
        """Keep a value for a later attempt."""
        kept = checkpoint_bytes(value)
        self._hold.noted(await self._desk.jobs.save_checkpoint(self.job, self._hold.token, kept))
        self._kept = kept

    def save_sync(self, value: object) -> None:
        """As `save`, for plain functions."""
        kept = checkpoint_bytes(value)
        self._hold.noted(self._desk.blocking_jobs().save_checkpoint(self.job, self._hold.token, kept))
        self._kept = kept


def line_bytes(line: str) -> bytes:
    """Return a line of a log. Raises `InvalidOption` for what is no text."""
    if not isinstance(line, str):
        raise InvalidOption("line", line, "a str")
    return line.encode("utf-8", "replace")


def progress_bytes(fraction: float | None, message: str | None) -> bytes:
    """Return how far a job is as JSON: an object with `fraction` and `message`, each only if it is given."""
    told: dict[str, Any] = {}
    if fraction is not None:
        if not isinstance(fraction, int | float) or not 0 <= fraction <= 1:
            raise InvalidOption("fraction", fraction, "a number from 0 to 1, and words go to `message=`")
        told["fraction"] = fraction
    if message is not None:
        told["message"] = str(message)
    return msgspec.json.encode(told)


def yielded_bytes(request: Request, value: object) -> bytes:
    """Return what a generator yielded, as progress: a number from 0 to 1 is how far it is, else a value."""
    if isinstance(value, float) and 0 <= value <= 1:
        return progress_bytes(value, None)
    if isinstance(value, str):
        return progress_bytes(None, value)
    try:
        return b'{"value":' + encode("json", value) + b"}"
    except Exception as error:
        told = f"yielded a value of the type {type(value).__name__}, which cannot be encoded: {sentence_of(error)}"
        raise UnfitResult(request.definition.name, told) from error


def checkpoint_bytes(value: object) -> bytes:
    """Return a value as JSON. Raises `InvalidPayload` for one that has no such form."""
    try:
        return msgspec.json.encode(value)
    except Exception as error:
        raise InvalidOption("checkpoint", value, "a value that JSON can express") from error


def readable(checkpoint: bytes) -> object:
    """Return a checkpoint as plain values, or as the bytes that somebody else kept."""
    try:
        value: object = msgspec.json.decode(checkpoint)
    except msgspec.DecodeError:
        return checkpoint
    return value
