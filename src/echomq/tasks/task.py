"""A task as a program holds it: the function that was decorated, and the ways to enqueue it.

`Task[P, R]` takes the parameters `P` and returns `R`; for annotations, ``Task[..., str]`` is any task that returns a
text. The decorator returns a `TaskFunction`, which can be called besides, or a `PositionalTask`, which is one for a
program that runs and shows a type checker the parameters in front of a `Context`.
"""

import functools
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, TypeVarTuple, Unpack, cast

from echomq.errors import InvalidArgumentsError, InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks._overloads import Enqueue, EnqueueByPosition, EnqueueMany, EnqueueManyByPosition
from echomq.tasks.context import Context
from echomq.tasks.definition import TaskDefinition, Upgrade
from echomq.tasks.handle import JobHandle
from echomq.tasks.message import (
    OPTION_NAMES,
    EnqueueOptions,
    Message,
    ResolvedOptions,
    TaskBackend,
    resolve_options,
    unknown_name,
)
from echomq.tasks.serialization.arguments import ArgumentCodec

__all__ = ["PositionalTask", "Task", "TaskFunction"]

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")
C = TypeVar("C")
U = TypeVar("U", bound=Upgrade)
Ts = TypeVarTuple("Ts")


class Task(Generic[P, R]):
    """A task. Everything that enqueues checks the arguments first and raises `InvalidArgumentsError` with nothing sent."""

    def __init__(self, definition: TaskDefinition, sender: TaskBackend, sends: ResolvedOptions | None = None) -> None:
        functools.update_wrapper(cast("Callable[..., object]", self), definition.function)
        self._definition = definition
        self._sender = sender
        self._sends = sends or ResolvedOptions(
            lane=definition.lane,
            max_attempts=definition.policy.max_attempts,
            expires_in_ms=definition.expires_in_ms,
        )
        self._coder: ArgumentCodec | None = None
        self._message: Enqueue[P, Message[R]] = Enqueue(self._made)
        self._enqueue: Enqueue[P, Coroutine[Any, Any, JobHandle[R]]] = Enqueue(self._send)
        self._enqueue_sync: Enqueue[P, JobHandle[R]] = Enqueue(self._send_sync)
        self._enqueue_many: EnqueueMany[P, R, Coroutine[Any, Any, list[JobHandle[R]]]] = EnqueueMany(self._send_many)
        self._enqueue_many_sync: EnqueueMany[P, R, list[JobHandle[R]]] = EnqueueMany(self._send_many_sync)

    def __repr__(self) -> str:
        return f"Task({self.name!r}, queue={self._definition.queue!r})"

    @property
    def name(self) -> str:
        """The task's name in payloads."""
        return self._definition.name

    @property
    def definition(self) -> TaskDefinition:
        """All that was declared."""
        return self._definition

    @property
    def enqueue(self) -> Enqueue[P, Coroutine[Any, Any, JobHandle[R]]]:
        """Enqueue a job with these arguments, and with `EnqueueOptions` where the task has no parameter of that name.

        Raises `InvalidArgumentsError`, and what `AsyncJobs.enqueue` raises. Repeating it makes another job, unless `job` names
        one.
        """
        return self._enqueue

    @property
    def enqueue_sync(self) -> Enqueue[P, JobHandle[R]]:
        """As `enqueue`, for plain code: it blocks the thread, and needs no event loop."""
        return self._enqueue_sync

    @property
    def message(self) -> Enqueue[P, Message[R]]:
        """Return the job that `enqueue` would send, checked and encoded, for `enqueue_many`. Sends nothing."""
        return self._message

    @property
    def enqueue_many(self) -> EnqueueMany[P, R, Coroutine[Any, Any, list[JobHandle[R]]]]:
        """Enqueue a job for each item, a few hundred in a round trip, and answer for each, in order.

        An item is a tuple of arguments, which goes with these options, or what `message` returned, which has its own.
        All are checked before the first is sent: `InvalidArgumentsError` says which was wrong. Raises what `enqueue` raises
        when no job was enqueued, and `PartialEnqueueError` when some were or may have been: its `answers` are the handles so
        far, and to enqueue its `rest` is safe.
        """
        return self._enqueue_many

    @property
    def enqueue_many_sync(self) -> EnqueueMany[P, R, list[JobHandle[R]]]:
        """As `enqueue_many`, for plain code."""
        return self._enqueue_many_sync

    def handle(self, job: JobId | str) -> JobHandle[R]:
        """Return the handle of a job of this task that was enqueued before, here or elsewhere. Sends nothing.

        Keep an id (``str(handle.job)``) to come back to its job. Raises `InvalidIdError`.
        """
        return self._sender.handle(self._definition, JobId.parse(job))

    def options(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return the same task with these options for all that it enqueues. Raises what a wrong option raises."""
        return type(self)(self._definition, self._sender, resolve_options(self._sends, options))

    def upgrade(self, *, from_version: int) -> Callable[[U], U]:
        """Have the decorated function make arguments of version `from_version`, a dict, into those of the next version.

        Payloads that are older still go through one upgrade after the other. Raises `InvalidOptionError` and `InvalidTaskError`.
        """

        def add(function: U) -> U:
            self._definition.upgrades.add(from_version, function)
            return function

        return add

    def _made(self, args: tuple[object, ...], kwargs: dict[str, object]) -> Message[R]:
        how = self._sends
        coder = self._coder or self._new_coder()
        if kwargs:
            foreign = coder.foreign(kwargs)
            if not foreign <= OPTION_NAMES:
                raise unknown_name(self._definition, min(foreign - OPTION_NAMES), coder.names)
            options = {name: kwargs.pop(name) for name in foreign}
            how = resolve_options(how, options) if options else how
        return Message(self._definition, coder.encode(args, kwargs), how)

    def _new_coder(self) -> ArgumentCodec:
        """Return what encodes arguments, as soon as the hints can be read."""
        self._coder = self._definition.schema.arguments(self._definition.encoding)
        return self._coder

    async def _send(self, args: tuple[object, ...], kwargs: dict[str, object]) -> JobHandle[R]:
        return await self._sender.send(self._made(args, kwargs))

    # Python's warning of a coroutine that was never awaited names it so, and a reader knows the public call.
    _send.__qualname__ = "Task.enqueue"

    def _send_sync(self, args: tuple[object, ...], kwargs: dict[str, object]) -> JobHandle[R]:
        return self._sender.send_sync(self._made(args, kwargs))

    async def _send_many(self, items: Iterable[object], options: Mapping[str, object]) -> list[JobHandle[R]]:
        how, given = self._how_many(options), list(self._each(items))
        alike = self._encoded(given) if how.is_simple else None
        if alike is not None:
            return await self._sender.enqueue_uniform(self._definition, alike, how)
        return await self._sender.send_many([self._item(at, item, how) for at, item in enumerate(given)])

    _send_many.__qualname__ = "Task.enqueue_many"

    def _send_many_sync(self, items: Iterable[object], options: Mapping[str, object]) -> list[JobHandle[R]]:
        how, given = self._how_many(options), list(self._each(items))
        alike = self._encoded(given) if how.is_simple else None
        if alike is not None:
            return self._sender.enqueue_uniform_sync(self._definition, alike, how)
        return self._sender.send_many_sync([self._item(at, item, how) for at, item in enumerate(given)])

    def _how_many(self, options: Mapping[str, object]) -> ResolvedOptions:
        how = resolve_options(self._sends, options) if options else self._sends
        if how.job_id is not None:  # all but the first would be taken for its duplicates
            raise InvalidOptionError("job", how.job_id, "an id for one job: give each item its own, in a `message`")
        return how

    def _each(self, items: Iterable[object]) -> Iterator[object]:
        try:
            return iter(items)
        except TypeError:
            reason = f"`enqueue_many` takes a list with a tuple for each job, not a {type(items).__name__}"
            raise InvalidArgumentsError(self.name, reason) from None

    def _encoded(self, items: list[object]) -> list[bytes] | None:
        """Return the arguments of items that are tuples and fit, or None: then each is looked at by itself."""
        if {*map(type, items)} != {tuple}:
            return None
        return (self._coder or self._new_coder()).encode_batch(cast("list[tuple[Any, ...]]", items))

    def _item(self, index: int, item: object, how: ResolvedOptions) -> Message[R]:
        if isinstance(item, Message):
            if item.definition is not self._definition:
                raise InvalidArgumentsError(
                    self.name, f"it is a message of the task {item.definition.name}", index=index
                )
            return item
        if not isinstance(item, tuple):
            reason = f"an item is a tuple of arguments or a message, not a {type(item).__name__}"
            raise InvalidArgumentsError(self.name, reason, index=index)
        try:
            return Message(self._definition, (self._coder or self._new_coder()).encode(item, {}), how)
        except InvalidArgumentsError as error:
            raise InvalidArgumentsError(self.name, error.reason, parameter=error.parameter, index=index) from error


class TaskFunction(Task[P, R], Generic[P, R, Q, C]):
    """A task that runs when it is called, plainly and here: for tests, and for code that wants the function itself.

    `Q` are the parameters with those that a worker would give, `C` is what the function itself returns.
    """

    def __call__(self, /, *args: Q.args, **kwargs: Q.kwargs) -> C:
        """Run the function."""
        returned: C = self._definition.function(*args, **kwargs)
        return returned


if TYPE_CHECKING:

    class PositionalTask(Task[..., R], Generic[R, C, *Ts]):
        """A `TaskFunction` whose `Context` stands last, as a type checker sees it: each of these is `Task`'s."""

        # What stands in front of the context has no names here, and takes no others: narrower than `Task[..., R]`.
        @property
        def enqueue(self) -> EnqueueByPosition[Coroutine[Any, Any, JobHandle[R]], *Ts]:  # type: ignore[override]
            """See `Task.enqueue`."""

        @property
        def enqueue_sync(self) -> EnqueueByPosition[JobHandle[R], *Ts]:  # type: ignore[override]
            """See `Task.enqueue_sync`."""

        @property
        def message(self) -> EnqueueByPosition[Message[R], *Ts]:  # type: ignore[override]
            """See `Task.message`."""

        @property
        def enqueue_many(  # type: ignore[override]
            self,
        ) -> EnqueueManyByPosition[R, Coroutine[Any, Any, list[JobHandle[R]]], *Ts]:
            """See `Task.enqueue_many`."""

        @property
        def enqueue_many_sync(self) -> EnqueueManyByPosition[R, list[JobHandle[R]], *Ts]:  # type: ignore[override]
            """See `Task.enqueue_many_sync`."""

        def __call__(self, *args: *tuple[*Ts, Context]) -> C:
            """Run the function."""

else:
    PositionalTask = TaskFunction
