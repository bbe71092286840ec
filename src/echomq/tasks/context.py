"""What a handler is given when it asks for a `Context`, and the seam for other things it may be given."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from time import monotonic
from typing import NoReturn, Protocol, TypeVar

from echomq._utils.validation import Duration
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks.retry import Fail, Retry, Snooze

__all__ = ["Context", "ContextBackend", "Depends"]

T = TypeVar("T")


class ContextBackend(Protocol):
    """What a `Context` stands on: the run, as whoever runs it knows it. Methods may do I/O."""

    @property
    def job_id(self) -> JobId:
        """Return the job's id."""
        ...

    @property
    def queue(self) -> str:
        """Return the queue's name."""
        ...

    @property
    def lane(self) -> str | None:
        """Return the lane that it waited in."""
        ...

    @property
    def task(self) -> str:
        """Return the task's name."""
        ...

    @property
    def attempt(self) -> int:
        """Return the number of this attempt."""
        ...

    @property
    def headers(self) -> Mapping[str, str]:
        """Return the caller's headers."""
        ...

    @property
    def timeout_ms(self) -> int | None:
        """Return how long it may take."""
        ...

    @property
    def checkpoint(self) -> object:
        """Return what was kept last."""
        ...

    @property
    def cancelled(self) -> str | None:
        """Why the handler is to end, in words, or None."""
        ...

    @property
    def stopping(self) -> bool:
        """Whether the worker is stopping."""
        ...

    def given(self, wants: type[T]) -> T:
        """Return what the application's lifespan gave of a type. Raises `InvalidOptionError`."""
        ...

    async def progress(self, fraction: float | None, message: str | None) -> None:
        """Store and publish how far the job is."""
        ...

    def progress_sync(self, fraction: float | None, message: str | None) -> None:
        """As `progress`, for plain functions."""
        ...

    async def log(self, line: str) -> None:
        """Append a line to the job's log."""
        ...

    def log_sync(self, line: str) -> None:
        """As `log`, for plain functions."""
        ...

    async def save(self, value: object) -> None:
        """Keep a value for a later attempt."""
        ...

    def save_sync(self, value: object) -> None:
        """As `save`, for plain functions."""
        ...


class Context:
    """The run of a job, as its handler sees it.

    A parameter hinted with it is given by the worker and is no part of the payload. It stands first, last, or behind a
    ``*`` as ``ctx``, so that type checkers can tell. Give it on, do not keep it: after the handler has returned it says
    nothing true. Attributes may be read from any thread. Each method that reports has a twin ending in ``_sync`` for
    plain functions, which run in a thread; both raise what a call can raise (`ConnectionFailedError`, `ServerError`), and
    what they report is dropped when the job is not this run's any more: see `cancelled`.
    """

    __slots__ = ("_began_s", "_seat")

    def __init__(self, seat: ContextBackend | None = None) -> None:
        self._seat = seat
        self._began_s = monotonic()

    def __repr__(self) -> str:
        return f"Context({'no run' if self._seat is None else f'{self.task}, {self.job_id}, attempt {self.attempt}'})"

    @property
    def _run(self) -> ContextBackend:
        if self._seat is None:
            raise InvalidOptionError(
                "Context()", "no run", "given by a worker, or by `echomq.testing`: it can only decide"
            )
        return self._seat

    # --- the job ----------------------------------------------------------------------------------------------------

    @property
    def job_id(self) -> JobId:
        """The job's id."""
        return self._run.job_id

    @property
    def task(self) -> str:
        """The task's name."""
        return self._run.task

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._run.queue

    @property
    def lane(self) -> str | None:
        """The lane that the job waited in, None for one without a lane."""
        return self._run.lane

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1 on. Those that were not spent (snoozed, handed back) count too."""
        return self._run.attempt

    @property
    def headers(self) -> Mapping[str, str]:
        """The texts that the caller sent along."""
        return self._run.headers

    @property
    def timeout_ms(self) -> int | None:
        """How long this attempt may take, in ms; None: without end."""
        return self._run.timeout_ms

    @property
    def time_left_ms(self) -> int | None:
        """How long this attempt may still take, in ms, 0 when its time is over; None: without end."""
        limit_ms = self._run.timeout_ms
        return None if limit_ms is None else max(0, limit_ms - int(1_000 * (monotonic() - self._began_s)))

    # --- while it runs ----------------------------------------------------------------------------------------------

    @property
    def cancelled(self) -> str | None:
        """Why the handler is to end, in words; None while it may go on.

        Somebody cancelled the job, its time is over, its lease is lost, or the worker stops and cannot wait longer. A
        coroutine is cancelled besides; a plain function has to look here from time to time.
        """
        return self._run.cancelled

    @property
    def stopping(self) -> bool:
        """Whether the worker is stopping: a long handler may save a checkpoint and `snooze`."""
        return self._run.stopping

    async def progress(self, fraction: float | None = None, message: str | None = None) -> None:
        """Store and publish how far the job is: a part of 1, words (with the rest at most 4 KiB), or both."""
        await self._run.progress(fraction, message)

    def progress_sync(self, fraction: float | None = None, message: str | None = None) -> None:
        """As `progress`, for plain functions."""
        self._run.progress_sync(fraction, message)

    async def log(self, line: str) -> None:
        """Append a line to the job's log, of which the newest are kept. Raises `InvalidOptionError` for what is no text."""
        await self._run.log(line)

    def log_sync(self, line: str) -> None:
        """As `log`, for plain functions."""
        self._run.log_sync(line)

    async def checkpoint(self, value: object) -> None:
        """Keep a value, of at most 64 KiB in JSON, for the next attempt, in place of the one before."""
        await self._run.save(value)

    def checkpoint_sync(self, value: object) -> None:
        """As `checkpoint`, for plain functions."""
        self._run.save_sync(value)

    @property
    def checkpoint_value(self) -> object:
        """What an earlier attempt, or this one, kept last, as plain JSON values; None when there is nothing."""
        return self._run.checkpoint

    def get(self, wants: type[T]) -> T:
        """Return what the application's lifespan gave of this type. Raises `InvalidOptionError` when it gave none."""
        return self._run.given(wants)

    # --- how it ends ------------------------------------------------------------------------------------------------

    def snooze(self, delay: Duration) -> NoReturn:
        """Leave the handler: the job runs again after `delay`, and this attempt is not spent."""
        raise Snooze(delay)

    def retry(self, delay: Duration | None = None, *, reason: str | None = None) -> NoReturn:
        """Leave the handler: this attempt has failed, and the job runs again after `delay`, or the task's back-off."""
        raise Retry(delay, reason)

    def fail(self, reason: str) -> NoReturn:
        """Leave the handler: the job goes to dead now, whatever attempts are left."""
        raise Fail(reason)


@dataclass(frozen=True, slots=True)
class Depends:
    """Says in ``Annotated[T, Depends(provider)]`` that whoever runs the task gives this parameter, by `provider`.

    It is no part of the payload. Give the parameter a default too, so that type checkers let callers leave it out.
    `provider` is a function of nothing, or of the `Context`.
    """

    provider: Callable[..., object]
