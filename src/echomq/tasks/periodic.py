"""What an application declares to run by itself: tasks, each with a timing.

    @app.cron("30 2 * * *", tz="Europe/Berlin")
    @app.task(queue="mail")
    async def nightly() -> None: ...

Nothing here talks to a server: a worker registers what is declared when it starts (`docs/schedules.md`).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypedDict, TypeVar, Unpack, cast

from echomq._utils.text import did_you_mean
from echomq._utils.validation import Duration, to_ms
from echomq.errors import InvalidArgumentsError, InvalidOptionError, InvalidTaskError, UnknownOptionError
from echomq.protocol.keys import check_schedule
from echomq.protocol.records import NewSchedule
from echomq.protocol.timing import (
    DEFAULT_MISFIRE_POLICY,
    Cron,
    DstFoldPolicy,
    DstGapPolicy,
    Every,
    MisfirePolicy,
    Trigger,
)
from echomq.tasks.decorator import TaskDecorator
from echomq.tasks.definition import TaskOptions
from echomq.tasks.message import Message
from echomq.tasks.task import Task

__all__ = [
    "PeriodicRegistry",
    "PeriodicTask",
    "ScheduleDecorator",
    "ScheduleOptions",
    "TriggerOptions",
    "build_schedule",
    "build_trigger",
    "source_module",
]

T = TypeVar("T", bound=Task[..., Any] | Callable[..., Any])

_SOURCE_MAX: Final = 128


class TriggerOptions(TypedDict, total=False):
    """When a schedule is due: `every` or `cron`, and what goes with it. Durations are seconds or a timedelta."""

    # A period. Its ticks begin a period after the schedule is registered first; with `offset` they lie whole periods
    # from so long after a full hour of UTC.
    every: Duration | None
    offset: Duration | None
    # A cron text, whose clock it reads, and what becomes of times that this leaves out or shows twice: see `Cron`.
    cron: str | None
    tz: str
    skipped: DstGapPolicy
    repeated: DstFoldPolicy


_OF_EVERY: Final = frozenset({"offset"})
_OF_CRON: Final = frozenset({"tz", "skipped", "repeated"})


class ScheduleOptions(TypedDict, total=False):
    """What can be said about a schedule where it is declared, besides when it is due."""

    # Its name; without one, the task's. Each schedule of a queue has its own.
    name: str
    # The arguments of its jobs, by position and by name.
    args: Sequence[object]
    kwargs: Mapping[str, object]
    # The lane of its jobs, if it is not the task's.
    lane: str | None
    # What becomes of ticks that nobody fired in time: see `MisfirePolicy`.
    missed: MisfirePolicy
    # Without it a tick gets no job while that of the last one waits or runs.
    overlaps: bool


@dataclass(frozen=True, slots=True)
class PeriodicTask:
    """A schedule that the code declares for a task."""

    task: Task[..., Any]
    trigger: Trigger
    options: ScheduleOptions

    @property
    def name(self) -> str:
        """The schedule's name."""
        return self.options.get("name", self.task.name)

    @property
    def queue(self) -> str:
        """The queue that it belongs to: its task's."""
        return self.task.definition.queue

    @property
    def source(self) -> str:
        """The module that declares it, as it is stored beside the schedule."""
        return source_module(self.task)

    def to_schedule(self) -> NewSchedule:
        """Return the schedule to register.

        Raises `InvalidArgumentsError` when the arguments do not fit the task, and `InvalidTaskError` as long as a hint of it
        cannot be read.
        """
        options, task = self.options, self.task
        if "lane" in options:
            task = task.options(lane=options["lane"])
        message = task.message(*options.get("args", ()), **options.get("kwargs", {}))
        return build_schedule(
            self.name,
            message,
            self.trigger,
            missed=options.get("missed", DEFAULT_MISFIRE_POLICY),
            overlaps=options.get("overlaps", True),
            source=self.source,
        )


class PeriodicRegistry:
    """The schedules that an application's code declares, by queue and name."""

    __slots__ = ("_declared",)

    def __init__(self) -> None:
        self._declared: dict[tuple[str, str], PeriodicTask] = {}

    def __iter__(self) -> Iterator[PeriodicTask]:
        return iter(self._declared.values())

    def __len__(self) -> int:
        return len(self._declared)

    def add(self, declared: PeriodicTask) -> None:
        """Add a schedule. Raises what cannot be meant: a name that another one has, arguments that do not fit.

        A hint that cannot be read yet is passed over: `check` reads it.
        """
        check_schedule(declared.name)
        other = self._declared.get((declared.queue, declared.name))
        if other is not None:
            raise InvalidTaskError(
                declared.task.name,
                f"the queue {declared.queue} has a schedule of the name {declared.name} already, of the task"
                f" {other.task.name}: give one of them another with `name=`",
            )
        declared.task.definition.schema.check()
        try:
            declared.to_schedule()
        except InvalidArgumentsError as error:
            reason = f"{error.reason}; a schedule gives them by `args=` and `kwargs=`"
            raise InvalidArgumentsError(error.task, reason, parameter=error.parameter) from error
        except InvalidTaskError:
            pass  # a hint names what its module defines further down: `check` reads it again
        self._declared[declared.queue, declared.name] = declared

    def check(self) -> None:
        """Raise what `PeriodicTask.new` raises even now, when all modules are imported."""
        for declared in self:
            declared.to_schedule()

    def for_queue(self, queue: str) -> list[PeriodicTask]:
        """Return the schedules of a queue."""
        return [declared for declared in self if declared.queue == queue]


class ScheduleDecorator:
    """Declares a schedule for the task below it, or for a function, which becomes a task without options."""

    __slots__ = ("_options", "_tasks", "_timetable", "_timing")

    def __init__(
        self, timetable: PeriodicRegistry, tasks: TaskDecorator, timing: Trigger, options: Mapping[str, object]
    ) -> None:
        unknown = [name for name in options if name not in ScheduleOptions.__annotations__]
        if unknown:
            names = tuple(ScheduleOptions.__annotations__)
            hint = did_you_mean(unknown[0], names)
            if unknown[0] in TaskOptions.__annotations__:
                hint = ", which is a task's own: give it to the `@app.task` below"
            raise UnknownOptionError("a schedule", unknown[0], options[unknown[0]], names, hint=hint)
        _check_arguments(options)
        self._timetable = timetable
        self._tasks = tasks
        self._timing = timing
        self._options = cast("ScheduleOptions", options)

    def __call__(self, task: T, /) -> T:
        """Declare the schedule and return the task.

        A function becomes a task with all that a task has, but a type checker sees the function only: put the decorator
        above ``@app.task`` to enqueue it besides.

        Raises `InvalidArgumentsError` when the task takes arguments that the schedule does not give, and `InvalidTaskError` for a
        function that cannot be a task, or a name that another schedule of the queue has.
        """
        made = task if isinstance(task, Task) else self._tasks(cast("Callable[..., object]", task))
        self._timetable.add(PeriodicTask(made, self._timing, self._options))
        return cast("T", made)


def _check_arguments(options: Mapping[str, object]) -> None:
    args, kwargs = options.get("args", ()), options.get("kwargs", {})
    if not isinstance(args, Sequence) or isinstance(args, str | bytes):
        raise InvalidOptionError("args", args, "a tuple or list of arguments")
    if not isinstance(kwargs, Mapping) or not all(isinstance(name, str) for name in kwargs):
        raise InvalidOptionError("kwargs", kwargs, "arguments by name")


def build_trigger(**timing: Unpack[TriggerOptions]) -> Trigger:
    """Return the timing of a period or of a cron text. Raises `InvalidOptionError` for both, for neither, and a bad one."""
    unknown = [name for name in timing if name not in TriggerOptions.__annotations__]
    if unknown:
        names = tuple(TriggerOptions.__annotations__)
        raise UnknownOptionError("a schedule's timing", unknown[0], None, names, hint=did_you_mean(unknown[0], names))
    every, cron = timing.get("every"), timing.get("cron")
    if (every is None) == (cron is None):
        raise InvalidOptionError("every and cron", (every, cron), "one of the two")
    foreign = (_OF_CRON if cron is None else _OF_EVERY) & timing.keys()
    if foreign:
        kind = "a cron text, not for a period" if cron is None else "a period, not for a cron text"
        raise InvalidOptionError(min(foreign), cast("Mapping[str, object]", timing)[min(foreign)], f"for {kind}")
    if cron is not None:
        skipped, repeated = timing.get("skipped", DstGapPolicy.CRON), timing.get("repeated", DstFoldPolicy.CRON)
        try:
            return Cron(cron, timing.get("tz", "UTC"), skipped, repeated)
        except InvalidOptionError as error:
            if error.name == "zone":  # here it has another name
                raise InvalidOptionError("tz", error.value, error.expected) from None
            raise
    assert every is not None
    offset = timing.get("offset")
    return Every(to_ms("every", every, minimum=1), None if offset is None else to_ms("offset", offset))


def build_schedule(
    name: str,
    message: Message[Any],
    timing: Trigger,
    *,
    missed: MisfirePolicy = DEFAULT_MISFIRE_POLICY,
    overlaps: bool = True,
    source: str | None = None,
) -> NewSchedule:
    """Return the schedule whose jobs are as a message says.

    Raises `InvalidOptionError` for what is no message, and for what one job can have and a schedule cannot: an id, a delay,
    an instant, and an `expires_in` of its own; what comes too late is a matter of `missed`.
    """
    _check_message(message)
    how = message.options
    own_ttl = None if how.expires_in_ms == message.definition.expires_in_ms else how.expires_in_ms
    for option, value in (("job", how.job_id), ("delay", how.delay_ms), ("at", how.at_ms), ("expires_in", own_ttl)):
        if value is not None:
            raise InvalidOptionError(option, value, "for one job, not for those of a schedule")
    return NewSchedule(
        name=name,
        trigger=timing,
        payload=message.payload(),
        lane=how.lane,
        max_attempts=how.max_attempts,
        misfire=missed,
        overlaps=overlaps,
        source=source,
    )


def _check_message(message: object) -> None:
    if not isinstance(message, Message):
        name = getattr(message, "__name__", "task")  # mostly it is the task itself
        raise InvalidOptionError("message", message, f"what `{name}.message(…)` returns for the arguments of its jobs")


def source_module(task: Task[..., Any]) -> str:
    """Return the module of a task's function as it is stored beside a schedule."""
    module = str(getattr(task.definition.function, "__module__", None) or "unknown")
    return "".join(char if "!" <= char <= "~" else "?" for char in module)[:_SOURCE_MAX]
