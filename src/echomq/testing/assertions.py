"""How `assert_enqueued` looks to a type checker: it takes what the task's `enqueue` takes.

    test.assert_enqueued(welcome, 42)                         # as `welcome.enqueue(42)`
    test.assert_enqueued(welcome, 42, lane="acme", count=1)   # by position, with options
    test.assert_enqueued(welcome, lane="acme")                # with any arguments

The signatures are those of `echomq.tasks._overloads`, found by the type of the task's `message`. Beside a keyword-only
context, what is given by name is checked at run time only.

Looks at the jobs that wait, and says whether those are among them that a test expects.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, TypeVarTuple, Unpack, overload

from msgspec import UNSET
from msgspec.structs import asdict

from echomq._utils.validation import to_ms, to_unix_ms
from echomq.app import EchoMQ
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.records import BrowsedJob, StoredJob
from echomq.protocol.states import SetName
from echomq.tasks import EnqueueOptions, Task, TaskRequest
from echomq.tasks.message import OPTION_NAMES, ResolvedOptions, resolve_options

__all__ = ["AssertEnqueued", "EnqueuedJob", "JobMatcher", "list_enqueued"]


_SHOWN_MAX: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class EnqueuedJob:
    """A job that waits. `at_ms` is when it is due, in Unix ms of the server's clock; None: it is ready.

    `task` is the name that its payload has, and `arguments` are those that it was enqueued with, decoded, by their
    parameters; None and empty for a payload that cannot be read, of which `fault` says why.
    """

    job_id: JobId
    queue: str
    task: str | None
    arguments: Mapping[str, Any]
    lane: str | None
    at_ms: int | None
    max_attempts: int | None
    attempts: int
    request: TaskRequest | None
    decode_error: str | None = None

    def __str__(self) -> str:
        what = f"a payload that cannot be read ({self.decode_error})"
        if self.task is not None:
            what = f"{self.task}({', '.join(f'{name}={value!r}' for name, value in self.arguments.items())})"
        where = "" if self.lane is None else f" in the lane {self.lane}"
        when = (
            ""
            if self.at_ms is None
            else f", due {(self.at_ms - self.job_id.minted_at_ms) / 1000:g} s after it was made"
        )
        return f"{what}{where}{when}"


def list_enqueued(app: EchoMQ, queue: str) -> list[EnqueuedJob]:
    """Return the jobs of a queue that wait, ready or for their time, in the order in which they were made."""
    jobs = app.jobs_sync(queue)
    found = []
    for browsed in _browsed(app, queue):
        row = jobs.get_job(browsed.job_id)
        if isinstance(row, StoredJob):
            found.append(_enqueued(app, queue, row, browsed.at_ms))
    return sorted(found, key=lambda each: each.job_id)


def _browsed(app: EchoMQ, queue: str) -> Iterator[BrowsedJob]:
    jobs = app.jobs_sync(queue)
    places: list[tuple[SetName, str | None]] = [(SetName.PENDING, None), (SetName.SCHEDULE, None)]
    places += [(SetName.PENDING, lane.lane) for lane in app.lanes_sync(queue).list_all()]
    for name, lane in places:
        after: BrowsedJob | None = None
        while True:
            page = jobs.browse(name, lane=lane, limit=1000, after=after)
            yield from page.jobs
            after = page.after
            if after is None:
                break


def _enqueued(app: EchoMQ, queue: str, row: StoredJob, at_ms: int | None) -> EnqueuedJob:
    request, fault = None, None
    try:
        request = app.registry.decode(row.payload)
    except EchoMQError as error:
        fault = str(error)
    return EnqueuedJob(
        job_id=row.job_id,
        queue=queue,
        task=None if request is None else request.definition.name,
        arguments={} if request is None else _named(request.arguments),
        lane=row.lane,
        at_ms=at_ms,
        max_attempts=row.max_attempts,
        attempts=row.attempts,
        request=request,
        decode_error=fault,
    )


def _named(arguments: Any) -> dict[str, Any]:
    return {name: value for name, value in asdict(arguments).items() if value is not UNSET}


class JobMatcher:
    """What a test expects to be enqueued: a task, and of its arguments and options those that are given.

    Required arguments are given all or none. `delay` is the time from when the job was made, or from `now_ms`, and may
    differ by `tolerance_ms`. Raises `InvalidArgumentsError` for arguments that the task does not take, and `InvalidOptionError`.
    """

    def __init__(
        self,
        task: Task[..., Any],
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        *,
        now_ms: int,
        tolerance_ms: int,
    ) -> None:
        self._task = task
        self._now_ms = now_ms
        self._tolerance_ms = tolerance_ms
        signature = task.definition.schema.signature
        coder = task.definition.schema.arguments(task.definition.encoding)
        self._defaults = {each.name: each.default for each in signature.parameters if each.has_default}
        foreign = coder.foreign(kwargs) & OPTION_NAMES
        self._options = {name: value for name, value in kwargs.items() if name in foreign}
        resolve_options(ResolvedOptions(), self._options)  # raises for what cannot be meant
        named = {name: value for name, value in kwargs.items() if name not in self._options}
        message = task.message(*args, **named, **self._options) if args or named else None
        self._arguments = None if message is None else _named(coder.decode(message.arguments))

    def __str__(self) -> str:
        given = "with any arguments"
        if self._arguments is not None:
            given = (
                f"with {', '.join(f'{name}={value!r}' for name, value in self._arguments.items()) or 'no arguments'}"
            )
        options = "".join(f", {name}={value!r}" for name, value in self._options.items())
        return f"{self._task.name} {given}{options}"

    def fits(self, job: EnqueuedJob) -> bool:
        """Say whether a job is one of those expected."""
        if job.request is None or job.task != self._task.name:
            return False
        if not all(self._is_given(job, name, value) for name, value in (self._arguments or {}).items()):
            return False
        return all(self._has(job, job.request, name, value) for name, value in self._options.items())

    def _is_given(self, job: EnqueuedJob, name: str, value: object) -> bool:
        """Say whether a job has an argument: its own, or the default where it was left out."""
        return bool(job.arguments.get(name, self._defaults.get(name, UNSET)) == value)

    def _has(self, job: EnqueuedJob, request: TaskRequest, name: str, value: Any) -> bool:
        match name:
            case "lane":
                return bool(job.lane == value)
            case "delay":
                return self._is_due_after(job, to_ms(name, value))
            case "at":
                return job.at_ms is not None and self._is_near(job.at_ms, to_unix_ms(name, value))
            case "job":
                return job.job_id == JobId.parse(value)
            case "max_attempts":
                return bool(job.max_attempts == value)
            case "timeout":
                return request.envelope.timeout_ms == to_ms(name, value)
            case "headers":
                return bool(request.headers == value)
            case _:
                return self._expires_after(job, request, value)

    def _is_due_after(self, job: EnqueuedJob, delay_ms: int) -> bool:
        if job.at_ms is None:
            return delay_ms == 0
        return any(self._is_near(job.at_ms, since + delay_ms) for since in (job.job_id.minted_at_ms, self._now_ms))

    def _expires_after(self, job: EnqueuedJob, request: TaskRequest, value: Any) -> bool:
        expires_at = request.envelope.expires_at
        if value is None or expires_at is None:
            return value is None and expires_at is None
        due_ms = job.job_id.minted_at_ms if job.at_ms is None else job.at_ms
        return self._is_near(expires_at, due_ms + to_ms("expires_in", value))

    def _is_near(self, one_ms: int, other_ms: int) -> bool:
        return abs(one_ms - other_ms) <= self._tolerance_ms

    def complaint(self, found: int, count: int | None, jobs: list[EnqueuedJob]) -> str:
        """Return what a test is told that does not find what it expects, with what is enqueued instead."""
        wanted = "at least one job" if count is None else f"{count} job{'' if count == 1 else 's'}"
        shown = [f"  {job}" for job in jobs[:_SHOWN_MAX]]
        if len(jobs) > _SHOWN_MAX:
            shown.append(f"  and {len(jobs) - _SHOWN_MAX} more")
        instead = "\n".join(shown) if shown else "  nothing (jobs that have run are enqueued no more)"
        return (
            f"{wanted} of {self} should be enqueued, and {found or 'none'} {'are' if found > 1 else 'is'}."
            f" The queue {self._task.definition.queue} holds:\n{instead}"
        )


if TYPE_CHECKING:
    from echomq.tasks._overloads import (
        Beside1,
        Beside2,
        Beside3,
        Beside4,
        Beside5,
        EnqueueByPosition,
        Takes,
        Takes1,
        Takes2,
        Takes3,
        Takes4,
        Takes5,
    )


P = ParamSpec("P")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
E = TypeVar("E")
T_co = TypeVar("T_co", covariant=True)
Ts = TypeVarTuple("Ts")


class _Has(Protocol[T_co]):
    @property
    def message(self) -> T_co: ...


class _TakesNamed(Protocol[P]):
    def _takes(self, *args: P.args, **kwargs: P.kwargs) -> None: ...


class AssertEnqueued:
    """A check of what is enqueued, by `check`: see `AppUnderTest.assert_enqueued`."""

    __slots__ = ("_check",)

    def __init__(
        self, check: Callable[[Task[..., Any], tuple[object, ...], Mapping[str, Any], int | None], list[EnqueuedJob]]
    ) -> None:
        self._check = check

    @overload
    def __call__(
        self, task: Task[..., Any], /, *, count: int | None = None, **options: Unpack[EnqueueOptions]
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes1[A]]",
        a: A,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes2[A, B]]",
        a: A,
        b: B,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes3[A, B, C]]",
        a: A,
        b: B,
        c: C,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes4[A, B, C, D]]",
        a: A,
        b: B,
        c: C,
        d: D,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[Takes5[A, B, C, D, E]]",
        a: A,
        b: B,
        c: C,
        d: D,
        e: E,
        /,
        *,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self,
        task: "_Has[EnqueueByPosition[Any, *Ts]]",
        /,
        *args: *Ts,
        count: int | None = None,
        **options: Unpack[EnqueueOptions],
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Takes[*Ts]]", /, *args: *Ts, count: int | None = None, **options: Unpack[EnqueueOptions]
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: _Has[_TakesNamed[P]], /, *args: P.args, **kwargs: P.kwargs) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside1[A]]", a: A, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside2[A, B]]", a: A, b: B, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside3[A, B, C]]", a: A, b: B, c: C, /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Beside4[A, B, C, D]]", a: A, b: B, c: C, d: D, /, **named: Any
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(
        self, task: "_Has[Beside5[A, B, C, D, E]]", a: A, b: B, c: C, d: D, e: E, /, **named: Any
    ) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside1[A]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside2[A, B]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside3[A, B, C]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside4[A, B, C, D]]", /, **named: Any) -> list[EnqueuedJob]: ...
    @overload
    def __call__(self, task: "_Has[Beside5[A, B, C, D, E]]", /, **named: Any) -> list[EnqueuedJob]: ...
    def __call__(self, task: Any, /, *args: object, **kwargs: Any) -> list[EnqueuedJob]:
        """Check, and return the jobs that fit."""
        __tracebackhide__ = True
        coder = task.definition.schema.arguments(task.definition.encoding)
        # As with options, a parameter of the task goes first.
        count = kwargs.pop("count", None) if coder.foreign(["count"]) else None
        return self._check(task, args, kwargs, count)
