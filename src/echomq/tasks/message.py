"""A job of a task before it is sent: its arguments, encoded and checked, and how it is to be sent.

Who sends it is not decided here: a `TaskBackend` does the I/O, for asyncio and for plain code.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Generic, Protocol, TypedDict, TypeVar

import msgspec

from echomq._utils.text import did_you_mean
from echomq._utils.validation import MAX_SAFE_INTEGER, Duration, to_ms, to_unix_ms
from echomq.errors import InvalidArgumentsError, InvalidIdError, InvalidOptionError, UnknownOptionError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import check_lane
from echomq.protocol.validation import check_max_attempts
from echomq.tasks.definition import TaskDefinition
from echomq.tasks.handle import JobHandle

__all__ = [
    "OPTION_NAMES",
    "EnqueueOptions",
    "Message",
    "ResolvedOptions",
    "TaskBackend",
    "resolve_options",
    "unknown_name",
]

R = TypeVar("R")


class EnqueueOptions(TypedDict, total=False):
    """What can be said about one job where it is enqueued. Durations are seconds or a timedelta."""

    # The lane that it waits in; None: in none.
    lane: str | None
    # When it is due, after a while or at an instant; at once without either, or with None.
    delay: Duration | None
    at: datetime | None
    # Its id: enqueuing the same one again is safe. Without one, a new id.
    job: JobId | str
    # As for the task, for this job alone. `expires_in` counts from when the job is due.
    max_attempts: int
    timeout: Duration
    expires_in: Duration | None
    # Texts for whoever looks at payloads: traces, tenants, middleware.
    headers: Mapping[str, str]


OPTION_NAMES: Final = frozenset(EnqueueOptions.__annotations__)
_OPTIONS: Final = tuple(EnqueueOptions.__annotations__)
_OF_THE_TASK: Final = ("queue", "backoff", "retry_on", "never_retry", "decide", "result_ttl", "encoding", "cpu", "v")


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedOptions:
    """How a job is sent, checked. At most one of `delay_ms` and `at_ms` is given, `at_ms` in Unix ms.

    `timeout_ms` is the call's own; None leaves the task's.
    """

    lane: str | None = None
    delay_ms: int | None = None
    at_ms: int | None = None
    job_id: JobId | None = None
    max_attempts: int | None = None
    timeout_ms: int | None = None
    expires_in_ms: int | None = None
    headers: Mapping[str, str] | None = None

    @property
    def is_simple(self) -> bool:
        """Whether the job goes at once and under a new id, and its payload says the arguments and no more."""
        is_at_once = self.delay_ms is None and self.at_ms is None and self.job_id is None
        return is_at_once and self.expires_in_ms is None and self.timeout_ms is None and not self.headers


class Message(msgspec.Struct, Generic[R], frozen=True, gc=False):
    """A job to be sent: `arguments` are encoded, and sure to fit the task."""

    definition: TaskDefinition
    arguments: bytes
    options: ResolvedOptions

    def expires_at(self, now_ms: int) -> int | None:
        """Return the instant from which on the job does not begin, None: it always may. `now_ms` is the server's."""
        how = self.options
        if how.expires_in_ms is None:
            return None
        due_ms = now_ms + (how.delay_ms or 0) if how.at_ms is None else max(how.at_ms, now_ms)
        return min(due_ms + how.expires_in_ms, MAX_SAFE_INTEGER)

    def payload(self, *, expires_at: int | None = None) -> bytes:
        """Return the job's payload. `expires_at` is what the method of that name returned."""
        how = self.options
        writer = self.definition.writer
        if expires_at is None and how.timeout_ms is None and not how.headers:
            return writer.write(self.arguments)
        return writer.write_with_options(
            self.arguments, expires_at=expires_at, timeout_ms=how.timeout_ms, headers=how.headers
        )


class TaskBackend(Protocol):
    """Who sends messages. All of them raise what `AsyncJobs.enqueue` raises."""

    async def send(self, message: Message[R]) -> JobHandle[R]:
        """Enqueue one job."""
        ...

    async def send_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """Enqueue jobs of one queue, a few hundred in a round trip, and answer for each, in order."""
        ...

    async def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """Enqueue jobs of one task that differ in their arguments only. `how` is plain: see `ResolvedOptions.is_plain`."""
        ...

    def send_sync(self, message: Message[R]) -> JobHandle[R]:
        """As `send`, for plain code."""
        ...

    def send_many_sync(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        """As `send_many`, for plain code."""
        ...

    def enqueue_uniform_sync(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        """As `enqueue_uniform`, for plain code."""
        ...

    def handle(self, definition: TaskDefinition, job: JobId) -> JobHandle[Any]:
        """Return the handle of a job that was enqueued before, perhaps elsewhere. Sends nothing."""
        ...


def resolve_options(before: ResolvedOptions, options: Mapping[str, Any]) -> ResolvedOptions:
    """Return how a job is sent: as `before`, but for what the options say.

    Raises `InvalidOptionError`, `InvalidNameError` and `InvalidIdError` for an option that cannot be meant.
    """
    changes: dict[str, Any] = {}
    if "delay" in options or "at" in options:
        delay, at = options.get("delay"), options.get("at")
        if delay is not None and at is not None:
            raise InvalidOptionError("delay and at", (delay, at), "one of the two")
        changes = {"delay_ms": None, "at_ms": None}  # each replaces whatever was said before
    for name, value in options.items():
        changes.update(_checked(name, value))
    return replace(before, **changes)


def _checked(name: str, value: Any) -> dict[str, Any]:
    match name:
        case "lane":
            return {"lane": None if value is None else check_lane(value).decode()}
        case "delay":
            return {} if value is None else {"delay_ms": to_ms(name, value)}
        case "at":
            return {} if value is None else {"at_ms": to_unix_ms(name, value)}
        case "job":
            return {"job": _id_of(value)}
        case "max_attempts":
            return {"max_attempts": check_max_attempts(value)}
        case "timeout":
            return {"timeout_ms": to_ms(name, value, minimum=1)}
        case "expires_in":
            return {"expires_in_ms": None if value is None else to_ms(name, value, minimum=1)}
        case "headers":
            return {"headers": _headers(value)}
    raise UnknownOptionError("enqueueing", name, value, _OPTIONS, hint=_hint(name, ()))


def unknown_name(definition: TaskDefinition, name: str, parameters: tuple[str, ...]) -> InvalidArgumentsError:
    """Return the error of a call by a name that is neither a parameter of the task nor an option."""
    hint = _hint(name, parameters)
    reason = (
        f"got an unexpected keyword argument {name!r}{hint}{' It' if hint.endswith('?') else '; it'} is no parameter"
        f" ({', '.join(parameters) or 'there is none'}) and no option of enqueueing ({', '.join(_OPTIONS)})"
    )
    return InvalidArgumentsError(definition.name, reason, parameter=name)


def _hint(name: str, parameters: tuple[str, ...]) -> str:
    if name in _OF_THE_TASK:
        return f", which is the task's own, for all its jobs: `@app.task({name}=…)`"
    return did_you_mean(name, (*parameters, *_OPTIONS))


def _id_of(value: JobId | str) -> JobId:
    try:
        return JobId.parse(value)
    except InvalidIdError as error:
        source = "`app.jobs(queue).mint()`, in plain code `app.blocking_jobs(queue).mint()`"
        raise InvalidIdError(value, f"{error.reason}; it is no name of your own but comes from {source}") from None


def _headers(value: object) -> dict[str, str]:
    if not isinstance(value, Mapping) or not all(_is_text(each) for pair in value.items() for each in pair):
        raise InvalidOptionError("headers", value, "texts by name")
    return dict(value)


def _is_text(value: object) -> bool:
    if not isinstance(value, str):
        return False
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True
