"""Looks at the jobs that wait, and says whether those are among them that a test expects."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import asdict

from echomq.app import EchoMQ
from echomq.errors import EchoMQError
from echomq.ids import JobId
from echomq.records import BrowsedJob, StoredJob
from echomq.states import SetName
from echomq.tasks import Task, TaskRequest
from echomq.tasks.durations import to_ms, to_unix_ms
from echomq.tasks.sending import OPTION_NAMES, ResolvedOptions, resolve_options

__all__ = ["EnqueuedJob", "JobMatcher", "list_enqueued"]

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
