"""The decorator that makes a function a task.

    @app.task
    async def welcome(user_id: int, ctx: Context) -> str: ...

    @app.task(queue="mail", max_attempts=5, timeout=30)
    def bill(account: str, *, month: date) -> None: ...

    mail = app.task(queue="mail")    # may be kept, and used for many

A type checker sees what the function takes, without a `Context` that stands first, or last, or is keyword-only and
called ``ctx`` (see `enqueue`). No type can take it out of another place: give it a default there
(``ctx: Context | None = None``).
"""

from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar, TypeVarTuple, Unpack, overload

from echomq.tasks.context import Context
from echomq.tasks.definition import TaskOptions, check_options, define_task
from echomq.tasks.message import TaskBackend
from echomq.tasks.registry import TaskRegistry
from echomq.tasks.task import PositionalTask, TaskFunction

__all__ = ["TaskDecorator"]

P = ParamSpec("P")
R = TypeVar("R")
G = TypeVar("G", bound=AsyncIterator[object])
Ts = TypeVarTuple("Ts")


class TaskDecorator:
    """Makes functions tasks: ``@app.task``, or with options ``@app.task(queue="mail", max_attempts=5)``.

    The options, all by name, with what holds without them. Durations are seconds or a timedelta. More: docs/tasks.md.

    name (the function's): the name in payloads; each task of an application has its own.
    queue ("default"): where its jobs wait, for good; `EchoMQ(queue=…)` is another default.
    lane (None): the lane of its jobs, unless a call names another.
    max_attempts (None): attempts in all; None: as many as the worker gives, which are 3.
    timeout (None): how long one attempt may take; None: without end.
    backoff (None): the wait before the next attempt, or a `Backoff`; None: the worker's, 1 s, 2 s, 4 s and so on.
    retry_on (None): exception types; other failures are final. None: none is.
    never_retry (()): exception types whose failures are final.
    decide (None): a function of the error and the attempt, which returns `Again`, `GiveUp` or None.
    v (1): the version of its payloads; raise it when their meaning changes, and add an `upgrade`.
    encoding ("json"): how arguments and results are written, or "msgpack".
    result_ttl (600): how long a result is kept; None: not at all, as for a result hinted with None, and a generator.
    expires_in (None): a job that has not begun so long after it was due goes to dead; None: never.
    cpu (False): run it in a process of its own: for plain functions that compute.

    For a type checker there are three kinds of functions (coroutine, asynchronous generator, plain), and of each:
    those whose first parameter takes anything, where nothing can be said about a `Context`, so that its arguments are
    checked at run time only; a `Context` first; anything last, likewise; a `Context` last; none. The first that fits is
    meant, so they may overlap.
    """

    __slots__ = ("_options", "_registry", "_sender")

    def __init__(self, registry: TaskRegistry, sender: TaskBackend, options: TaskOptions | None = None) -> None:
        self._registry = registry
        self._sender = sender
        self._options: TaskOptions = options or {}

    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[object, P], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[..., R, ..., Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[object, P], G], /
    ) -> TaskFunction[..., None, ..., G]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[object, P], R], /
    ) -> TaskFunction[..., R, ..., R]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Context, P], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, R, Concatenate[Context, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Context, P], G], /
    ) -> TaskFunction[P, None, Concatenate[Context, P], G]: ...
    @overload
    def __call__(
        self, function: Callable[Concatenate[Context, P], R], /
    ) -> TaskFunction[P, R, Concatenate[Context, P], R]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[*Ts, object], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[..., R, ..., Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[*Ts, object], G], /
    ) -> TaskFunction[..., None, ..., G]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[*Ts, object], R], /
    ) -> TaskFunction[..., R, ..., R]: ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[*Ts, Context], Coroutine[Any, Any, R]], /
    ) -> "PositionalTask[R, Coroutine[Any, Any, R], *Ts]": ...
    @overload
    def __call__(  # type: ignore[overload-overlap]
        self, function: Callable[[*Ts, Context], G], /
    ) -> "PositionalTask[None, G, *Ts]": ...
    @overload
    def __call__(self, function: Callable[[*Ts, Context], R], /) -> "PositionalTask[R, R, *Ts]": ...
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, G], /) -> TaskFunction[P, None, P, G]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> TaskFunction[P, R, P, R]: ...
    @overload
    def __call__(self, function: None = None, /, **options: Unpack[TaskOptions]) -> "TaskDecorator": ...
    def __call__(self, function: Callable[..., Any] | None = None, /, **options: Unpack[TaskOptions]) -> object:
        """Declare a function, or return the decorator with these options besides those that it has.

        Raises `InvalidTaskError` for a function that cannot be a task, or a name that another task has, and `InvalidOptionError`
        or `InvalidNameError` for an option outside its range.
        """
        together: TaskOptions = {**self._options, **options}
        if function is None:
            check_options(together)
            return TaskDecorator(self._registry, self._sender, together)
        task: TaskFunction[..., Any, ..., Any] = TaskFunction(define_task(function, together), self._sender)
        self._registry.add(task)
        return task
