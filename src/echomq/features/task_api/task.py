"""`Task`, the object that `@app.task` returns in place of the function.

`task.enqueue(...)` validates and serializes the arguments into a `Message`, and hands that to the application's
producer, which sends the job. `task.options(...)` returns a copy of the task with other enqueue options, and
`task.node(...)` describes a call as a *node*: one job of a workflow.

The long lists of overloads exist only for type checkers. They check the types of positional arguments, by matching the
task against the protocols in `_call_shapes.py`.
"""

import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Final, Never, Protocol, TypeVar, Unpack, cast, overload

from echomq._stopping.blocking import BlockingCallGuard, blocking
from echomq._utils.introspection import get_signature
from echomq._utils.lazy import LazyModule
from echomq._utils.text import AttributeHint
from echomq.engine.tasks.context import Dependency
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.message import (
    EnqueueOptions,
    Message,
    ResolvedOptions,
    resolve_options,
    unexpected_keyword_error,
    with_options,
)
from echomq.engine.tasks.schema import Upgrade
from echomq.errors import InvalidArgumentsError, InvalidOptionError
from echomq.features.transactions.selection import TransactionalStack
from echomq.protocol.ids import JobId

if TYPE_CHECKING:
    from echomq.features.task_api import _call_shapes as shapes
    from echomq.features.task_api._call_shapes import Input, More
    from echomq.features.workflows import builder
    from echomq.features.workflows.builder import Node
    from echomq.features.workflows.handle import WorkflowBackend

    A = TypeVar("A")
    B = TypeVar("B")
    C = TypeVar("C")
    D = TypeVar("D")
else:
    builder = LazyModule("echomq.features.workflows.builder")


_One_co = TypeVar("_One_co", covariant=True)
_Many_co = TypeVar("_Many_co", covariant=True)

_NO_OVERRIDES: Final[Mapping[str, object]] = {}  # Distinguishes a task from the copies that `options()` returns.
_NODE_OPTIONS: Final = frozenset(
    {"queue", "lane", "priority", "delay", "max_attempts", "timeout", "hard_timeout", "headers", "tags", "on_commit"}
)


class _Producer(Protocol[_One_co, _Many_co]):
    """The requests of a `Task`, which documents them. The asyncio producer returns awaitables."""

    def enqueue(self, message: Message[Any], /) -> _One_co: ...
    def enqueue_many(self, messages: Sequence[Message[Any]], /) -> _Many_co: ...
    def handle(self, definition: TaskDefinition, job_id: JobId, /) -> JobHandle[Any]: ...


class TaskBackend(Protocol):
    """The parts of its application that a `Task` uses. Internal."""

    guard: BlockingCallGuard
    middleware: TransactionalStack

    @property
    def workflow_backend(self) -> "WorkflowBackend":
        """Performs the I/O for the workflows that the task is a node of."""
        ...

    @property
    def producer(self) -> _Producer[JobHandle[Any], list[JobHandle[Any]]]:
        """The synchronous producer."""
        ...

    @property
    def aproducer(self) -> _Producer[Awaitable[JobHandle[Any]], Awaitable[list[JobHandle[Any]]]]:
        """The asyncio producer."""
        ...


class Task[**P, R]:
    """A function that can be enqueued to run on a worker.

    Create tasks with `@app.task`. The type parameters are the arguments of `enqueue` and the job's result, so
    `Task[..., str]` is any task that returns a string.

    Attributes:
        definition: The function, its validated task options and the queue.
        overrides: The enqueue options that were set with `options()`.
        resolved_options: The task's defaults with `overrides` applied.
    """

    # Names from other job queues, such as Celery, raise an `AttributeError` that says what to use instead. They are
    # hidden from type checkers, which should still report them as missing.
    if not TYPE_CHECKING:
        delay = AttributeHint("`task.enqueue(...)` or `await task.aenqueue(...)`")
        apply_async = AttributeHint("`task.options(...).enqueue(...)` or `await task.options(...).aenqueue(...)`")
        delay_on_commit = AttributeHint("`task.options(on_commit=True).enqueue(...)`")
        apply = AttributeHint("`task(...)` to call the function, or `echomq.testing` to run jobs in a test")
        s = AttributeHint("`task.node(...)` in a workflow, or `task.message(...)` for `enqueue_many` or `app.schedule`")
        si = AttributeHint("`task.node(...)` with all of its arguments, which then receives no result")
        signature = AttributeHint("`task.options(...).node(...)` in a workflow, or `task.options(...).message(...)`")
        retry = AttributeHint("`raise echomq.Retry(delay)` in the task. Other exceptions are retried by default")
        request = AttributeHint("a first parameter `ctx: Context`")
        send = AttributeHint("`task.enqueue(...)` or `await task.aenqueue(...)`")
        send_with_options = AttributeHint("`task.options(...).enqueue(...)`, whose durations are in seconds")
        schedule = AttributeHint("`task.options(delay=...).enqueue(...)`, or `app.schedule` to repeat it")
        call_local = AttributeHint("`task(...)` to call the function. Only `task.enqueue(...)` creates a job")
        AsyncResult = AttributeHint("`task.handle(job_id)`")

    def __init__(self, definition: TaskDefinition, backend: TaskBackend) -> None:
        functools.update_wrapper(cast("Callable[..., object]", self), definition.function)
        self.definition = definition
        self.overrides: Mapping[str, object] = _NO_OVERRIDES
        self.resolved_options = ResolvedOptions(
            lane=definition.lane,
            inherits_lane=definition.inherits_lane,
            priority=definition.priority,
            max_attempts=definition.policy.max_attempts,
            expires_in_ms=definition.expires_in_ms,
            on_commit=definition.on_commit,
            unique=definition.unique,
            tag_templates=definition.tags,
        )
        self._backend = backend

    def __repr__(self) -> str:
        return f"Task({self.name!r}, queue={self.definition.queue!r})"

    def __reduce__(self) -> str:
        """Pickle the task by its import path and copy it as itself, like the function that it replaces."""
        return getattr(self, "__qualname__", self.name)

    @property
    def name(self) -> str:
        """The name that identifies the task in job payloads."""
        return self.definition.name

    @blocking
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Enqueue a job that calls the function with these arguments.

        To set a lane, a delay or other job options, use `task.options(...).enqueue(...)`.

        Returns:
            A handle to wait for, inspect or cancel the job. For the duplicate of a unique job, the handle refers to
            the existing job, and `is_new` is False.

        Raises:
            InvalidArgumentsError: The arguments do not match the function's signature or cannot be serialized.
            ConnectionFailedError: The server is unreachable. The job was not enqueued.
            QueueFullError: The queue or lane is at its `max_backlog`. The job was not enqueued.
            DurabilityError: The server cannot provide the durability level. The job was not enqueued.
            OutcomeUnknownError: The job may have been enqueued. To retry, pass the error's `job_id` as an option.
        """
        self._backend.guard.check("enqueue", "aenqueue")
        return self._backend.producer.enqueue(self._build_message(args, kwargs))

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]:
        """Asynchronous version of `enqueue`."""
        # In a Django project, hooks may use the ORM, which refuses to run on an event loop. Enqueue in a thread then.
        in_thread = self._backend.middleware.in_thread
        enqueue = in_thread(self._backend.producer.enqueue) if in_thread else self._backend.aproducer.enqueue
        return await enqueue(self._build_message(args, kwargs))

    if TYPE_CHECKING:  # See _call_shapes.py. `tuple[Never, ...]` admits a `tuple[Any, ...]`, but no `tuple[str]`.

        @overload
        def enqueue_many(self: shapes.Takes1[A], items: Iterable[tuple[A] | Message[R]]) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Takes2[A, B], items: Iterable[tuple[A, B] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Takes3[A, B, C], items: Iterable[tuple[A, B, C] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Takes4[A, B, C, D], items: Iterable[tuple[A, B, C, D] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Optional1[A], items: Iterable[tuple[()] | tuple[A, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Optional2[A, B], items: Iterable[tuple[A] | tuple[A, B, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Optional3[A, B, C], items: Iterable[tuple[A, B] | tuple[A, B, C, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Optional4[A, B, C, D], items: Iterable[tuple[A, B, C] | tuple[A, B, C, D, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(
            self: shapes.Starts5, items: Iterable[tuple[Any, Any, Any, Any, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        def enqueue_many(self, items: Iterable[tuple[Never, ...] | Message[R]]) -> list[JobHandle[R]]: ...

    @blocking
    def enqueue_many(self, items: Iterable[tuple[Any, ...] | Message[R]]) -> list[JobHandle[R]]:
        """Enqueue many jobs in batches. All items are validated before any is sent.

        Type checkers check every argument of a message. They do not check the tuples of a task with five or more
        positional parameters, and they reject a tuple without a fixed length, so pass `task.message(*row)` instead.

        Args:
            items: One item per job: a tuple of positional arguments, or the result of `message()`. Tuples use this
                task's options; messages keep their own, including their queue. `wait_for_capacity` applies to both.

        Returns:
            One handle per item, in order.

        Raises:
            InvalidArgumentsError: An item is invalid. The error's `index` identifies it.
            PartialEnqueueError: Some jobs were, or may have been, enqueued. Retry with the error's `remaining` items.
            QueueFullError: No job fits under `max_backlog`. If some do, this is the `cause` of a `PartialEnqueueError`.
            ConnectionFailedError: The server is unreachable. No job was enqueued.
        """
        self._backend.guard.check("enqueue_many", "aenqueue_many")
        return self._backend.producer.enqueue_many(self._to_messages(items))

    if TYPE_CHECKING:  # The same overloads as those of `enqueue_many`.

        @overload
        async def aenqueue_many(
            self: shapes.Takes1[A], items: Iterable[tuple[A] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Takes2[A, B], items: Iterable[tuple[A, B] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Takes3[A, B, C], items: Iterable[tuple[A, B, C] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Takes4[A, B, C, D], items: Iterable[tuple[A, B, C, D] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Optional1[A], items: Iterable[tuple[()] | tuple[A, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Optional2[A, B], items: Iterable[tuple[A] | tuple[A, B, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Optional3[A, B, C], items: Iterable[tuple[A, B] | tuple[A, B, C, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Optional4[A, B, C, D], items: Iterable[tuple[A, B, C] | tuple[A, B, C, D, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(
            self: shapes.Starts5, items: Iterable[tuple[Any, Any, Any, Any, *More] | Message[R]]
        ) -> list[JobHandle[R]]: ...
        @overload
        async def aenqueue_many(self, items: Iterable[tuple[Never, ...] | Message[R]]) -> list[JobHandle[R]]: ...

    async def aenqueue_many(self, items: Iterable[tuple[Any, ...] | Message[R]]) -> list[JobHandle[R]]:
        """Asynchronous version of `enqueue_many`."""
        in_thread = self._backend.middleware.in_thread
        enqueue = in_thread(self._backend.producer.enqueue_many) if in_thread else self._backend.aproducer.enqueue_many
        return await enqueue(self._to_messages(items))

    def message(self, /, *args: P.args, **kwargs: P.kwargs) -> Message[R]:
        """Validate and serialize a call without sending it, for use with `enqueue_many` or `app.schedule`.

        Raises:
            InvalidArgumentsError: The arguments do not match the function's signature or cannot be serialized.
        """
        return self._build_message(args, kwargs)

    # See _call_shapes.py. Each number of arguments has two overloads, because in a chain the previous node's result may
    # fill the first parameter.
    # Keywords stay unchecked: any of them may be a node, which no signature can express.
    if TYPE_CHECKING:

        @overload
        def node(self, /, *args: P.args, **kwargs: P.kwargs) -> Node[R]: ...
        @overload
        def node(self, /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(self: shapes.Starts1[A], a: Input[A], /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(self: shapes.Starts2[Any, B], b: Input[B], /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(self: shapes.Starts2[A, B], a: Input[A], b: Input[B], /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(self: shapes.Starts3[Any, B, C], b: Input[B], c: Input[C], /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(self: shapes.Starts3[A, B, C], a: Input[A], b: Input[B], c: Input[C], /, **kwargs: Any) -> Node[R]: ...
        @overload
        def node(
            self: shapes.Starts4[Any, B, C, D], b: Input[B], c: Input[C], d: Input[D], /, **kwargs: Any
        ) -> Node[R]: ...
        @overload
        def node(
            self: shapes.Starts4[Any, Any, Any, Any], a: Any, b: Any, c: Any, d: Any, /, *args: Any, **kwargs: Any
        ) -> Node[R]: ...

    def node(self, /, *args: Any, **kwargs: Any) -> "Node[R]":
        """Describe a call as a node of a workflow, without sending it. See `echomq.workflows`.

        An argument can be another node, chain or group, or a list of them. This node then waits for it and receives
        its result. In a chain, leave out the first argument to receive the previous result.

        Type checkers only check the positional arguments, and only in a call with at most three. The rest is checked at
        run time, before anything is sent. If a type checker rejects a node whose result the worker would convert, such
        as a dataclass for a `dict` parameter, pass that node by keyword.

        Raises:
            InvalidArgumentsError: The arguments do not match the function's signature or cannot be serialized.
            ValidationError: The result of another node does not match the type of its parameter.
            InvalidOptionError: The task is unique or expires, or an option from `options()` does not apply to nodes.
        """
        resolved = self.resolved_options
        # These options could keep a job from running, but the rest of the workflow depends on each node.
        conditions = {"unique": resolved.unique, "expires_in": resolved.expires_in_ms and resolved.expires_in_ms / 1000}
        for name, value in conditions.items():
            if value is not None:
                hint = f"A node always runs. Use `task.options({name}=None).node(...)`, or enqueue it from a node."
                raise InvalidOptionError(name, value, "unset for a workflow node", hint=hint)
        for name in self.overrides.keys() - _NODE_OPTIONS - conditions.keys():
            hint = f"Nodes accept these options: {', '.join(sorted(_NODE_OPTIONS))}."
            raise InvalidOptionError(name, self.overrides[name], "unset for a workflow node", hint=hint)
        codec = self.definition.schema.codec
        if kwargs and (unknown := codec.unknown_names(kwargs)):
            raise unexpected_keyword_error(self.name, min(unknown), codec.names)
        backend = self._backend.workflow_backend
        return builder.Node(self.definition, self.resolved_options, backend, args, kwargs, self.overrides)

    def options(self, **options: Unpack[EnqueueOptions]) -> "Task[P, R]":
        """Return a copy of the task that enqueues jobs with these options.

        For example, `send_email.options(lane="acme", delay=60).enqueue(42)`. Calls can be chained. Durations
        are seconds or a timedelta.

        Keyword Args:
            queue: The queue to use instead of the task's. A worker must consume it; see `echomq worker --queues`.
                A task with a `limit` cannot change its queue.
            lane: The lane to wait in (a string, integer or UUID), or None for no lane. Defaults to the task's lane,
                or else to the lane of the running job that enqueues it. A unique job does not inherit a lane.
            priority: From -100 to 100. Higher runs first among the jobs of the same lane, or those without a lane.
            delay: How long to wait before the job can run.
            at: When the job can run, as a timezone-aware datetime. Cannot be combined with `delay`.
            job_id: An id from `app.jobs(queue).mint()`. Enqueueing an id again has no effect while the server has its
                job, or that job's result or record in the history.
            max_attempts: Total number of attempts, including the first. With 1, the job does not start twice.
            timeout: Time limit for each attempt. None removes the task's `timeout` and `hard_timeout` for this job.
                Any other value moves the job's hard timeout by the same amount as its timeout.
            hard_timeout: Time after which an attempt is terminated. Without `timeout` in the same call, this is the
                job's only time limit.
            expires_in: Start no attempt later than this after the job was first due. None disables expiry.
            headers: String metadata, available to the task and to middleware as `ctx.headers`.
            tags: Labels to find the job by, such as `["order:12345"]`, in addition to the task's. At most 8 in total.
            last_error: For a delayed job that repeats a failed job, the error of the failed job. The new job is then
                listed as retrying.
            on_commit: The SQLAlchemy session or connection, or the Django alias, whose commit the job waits for.
                False sends the job at once. By default, the job waits for the transaction that the caller has open.
            wait_for_capacity: How long to wait while the queue or lane is at its `max_backlog`. By default, enqueueing
                raises `QueueFullError` immediately.
            unique: True or a `Unique` to drop the job if an equivalent one exists, or False to enqueue it regardless.
            unique_key: Identifies equivalent jobs in place of their arguments. Implies `unique=True`.

        Raises:
            ValidationError: An option is unknown or has an invalid value.
        """
        # This often runs once per job, and copy.copy() is several times slower.
        task = object.__new__(type(self))
        task.__dict__ = self.__dict__.copy()
        task.resolved_options = resolve_options(self.resolved_options, options)
        if "queue" in options:
            task.definition = self.definition.on_queue(options["queue"])
            if task.definition is not self.definition and self.definition.limit is not None:
                expected = f"{self.definition.queue!r}, which enforces the limit of {self.name}"
                raise InvalidOptionError("queue", options["queue"], expected, hint="Use `priority` for an urgent job.")
        task.overrides = {**self.overrides, **options}
        return task

    def handle(self, job_id: JobId | str, *, queue: str | None = None) -> JobHandle[R]:
        """Return a handle for an existing job of this task. Does not contact the server.

        Args:
            job_id: The id of the job, for example a stored `handle.job_id`.
            queue: The job's queue, which saves a search if it is not the task's. See `JobHandle.queue`.

        Raises:
            ValidationError: The value is not a job id.
            InvalidNameError: The queue name is invalid.
        """
        definition = self.definition if queue is None else self.definition.on_queue(queue)
        return self._backend.producer.handle(definition, JobId.parse(job_id))

    def upgrade[UpgradeT: Upgrade](self, *, from_version: int) -> Callable[[UpgradeT], UpgradeT]:
        """Return a decorator that registers a migration for the arguments of older jobs.

        The decorated function receives the arguments of `from_version` as a dict and returns those of the next version.

        Raises:
            InvalidOptionError: `from_version` is not older than the task's `version`.
            InvalidTaskError: An upgrade from this version is already registered.
        """

        def register(function: UpgradeT) -> UpgradeT:
            self.definition.upgrades.add(from_version, function)
            return function

        return register

    def _build_message(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Message[R]:
        codec = self.definition.schema.codec
        if kwargs and (unknown := codec.unknown_names(kwargs)):
            raise unexpected_keyword_error(self.name, min(unknown), codec.names)
        encoded, used_fields = codec.encode(args, kwargs)
        if self.definition.limit is not None:
            self.definition.check_cost(encoded)
        return Message(self.definition, encoded, self.resolved_options, used_fields)

    def _to_messages(self, items: Iterable[object]) -> list[Message[R]]:
        job_id = self.resolved_options.job_id
        if job_id is not None:  # Every job after the first would be dropped as a duplicate.
            hint = "Give each item its own id with `task.options(job_id=...).message(...)`."
            raise InvalidOptionError("job_id", job_id, "unset for `enqueue_many`", hint=hint)
        try:
            iterator = iter(items)
        except TypeError:
            reason = f"`enqueue_many` expects an iterable of tuples or messages, got {type(items).__name__}"
            raise InvalidArgumentsError(self.name, reason) from None
        return [self._to_message(index, item) for index, item in enumerate(iterator)]

    def _to_message(self, index: int, item: object) -> Message[R]:
        if isinstance(item, Message):
            if not item.definition.is_same_task(self.definition):
                reason = f"the message belongs to task {item.definition.name}"
                raise InvalidArgumentsError(self.name, reason, index=index)
            wait_ms = self.resolved_options.wait_for_capacity_ms
            return with_options(item, wait_for_capacity_ms=wait_ms) if wait_ms else item
        if not isinstance(item, tuple):
            reason = f"expected a tuple of arguments or a message, got {type(item).__name__}"
            raise InvalidArgumentsError(self.name, reason, index=index)
        if (key := self.resolved_options.unique_key) is not None:  # Every job after the first would be dropped.
            hint = "Give each item its own key with `task.options(unique_key=...).message(...)`."
            raise InvalidOptionError("unique_key", key, "unset for `enqueue_many`", hint=hint)
        try:
            return self._build_message(item, {})
        except InvalidArgumentsError as error:
            raise InvalidArgumentsError(self.name, error.reason, parameter=error.parameter, index=index) from error


class TaskFunction[**P, R, **CallP, CallR](Task[P, R]):
    """A task that can also be called like the original function.

    `CallP` and `CallR` describe that call: the parameters include `Context`, and the return type may be a coroutine.
    """

    def __call__(self, /, *args: CallP.args, **kwargs: CallP.kwargs) -> CallR:
        """Call the function directly, without enqueueing a job."""
        if self.overrides is not _NO_OVERRIDES:
            raise TypeError(
                f"Calling task {self.name} directly would run it here and ignore its options."
                " Use `task.options(...).enqueue(...)` or `await task.options(...).aenqueue(...)`."
            )
        # If the caller omits a parameter such as `db=Depends(...)`, the function would receive the marker itself.
        for name, position in self._dependency_defaults.items():
            if name not in kwargs and (position is None or position >= len(args)):
                raise TypeError(f"Only a worker injects `{name}`. To call task {self.name} directly, pass `{name}=`.")
        result: CallR = self.definition.function(*args, **kwargs)
        return result

    @functools.cached_property
    def _dependency_defaults(self) -> dict[str, int | None]:
        """The position of each parameter whose default is a `Depends` marker, or None if it is keyword-only."""
        declared = get_signature(self.definition.function).parameters
        names = {name for name, param in declared.items() if isinstance(param.default, Dependency)}
        if not names:
            return {}  # Do not read `schema.signature`, because the annotations may not be resolvable yet.
        return {
            param.name: None if param.kind is Parameter.KEYWORD_ONLY else position
            for position, param in enumerate(self.definition.schema.signature.all)
            if param.name in names
        }


def backend_of(task: Task[..., Any]) -> TaskBackend:
    """Return the parts of its application that a task uses."""
    return task._backend  # noqa: SLF001 - hidden from users, not from this module
