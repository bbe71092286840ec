"""The `@app.task` and `@app.batch_task` decorators.

Each validates a function and its options, wraps the function in a `Task`, and adds that task to the application's
registry. The overloads only serve type checkers, which derive the parameters of `enqueue` from the function. A *durable
step* is a part of a task whose result is stored, so that a later attempt does not repeat it.
"""

from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import replace
from typing import Any, Concatenate, Unpack, cast, overload

from echomq._utils.validation import Duration
from echomq.engine.tasks.batch import BATCH_OPTIONS, BatchItem, BatchPolicy
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.definition import TaskOptions, check_options, define_task
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.task_api.task import TaskBackend, TaskFunction


class TaskDecorator:
    """Register a function as a task: `@app.task` or `@app.task(queue="mail", max_attempts=5)`.

    The function can be a coroutine function, a sync function, or an async generator that yields progress. If its first
    parameter is annotated with `Context`, the worker supplies it. Durations are seconds or a timedelta.
    `EchoMQ(task_defaults=...)` changes the defaults for a whole application. If another decorator puts a sync wrapper
    around a coroutine function, the worker calls the wrapper in a thread, and awaits the coroutine that it returns.

    Keyword Args:
        name: Identifies the task in payloads and must be unique in the application. Defaults to the module and
            function name, such as `shop.mail.send`.
        aliases: Former names of the task. Workers also run the jobs that were enqueued under these names.
        queue: The queue for its jobs. Defaults to the application's queue, normally "default".
        lane: The default lane for its jobs, or None for no lane. If omitted, a job inherits the lane of the running job
            that enqueues it.
        priority: The default priority of its jobs, from -100 to 100. Higher runs first within a lane, or among the jobs
            without a lane. Defaults to 0.
        max_attempts: Total number of attempts, including the first. Defaults to the worker's setting, normally 20.
            With 1, a job does not start twice: it is dead if a shutdown or a crash cuts it off. To run a job again
            after a shutdown or a crash, but not after an exception, use `retry_on=()` instead.
        timeout: Time after which an attempt is interrupted. Defaults to no limit.
        hard_timeout: Time after which an attempt that has not stopped is terminated with its process. Defaults to
            `timeout` plus `cancel_timeout`. Without a `timeout`, the value serves as the task's `timeout`. If a worker
            shuts down while a thread or an async task is past its hard timeout, the attempt is used, and `backoff`,
            `retry_on` and `never_retry` are ignored.
        cancel_timeout: How long the task may take to clean up after it was asked to stop. Defaults to the worker's
            setting, normally 2 seconds. A worker that is shutting down waits no longer than its own setting.
        backoff: A fixed delay between attempts, a list of delays of which the last one repeats, or a `Backoff`.
            Defaults to the worker's exponential backoff. A list raises the default `max_attempts` if it is too low to
            reach each delay. A task, step or job that inherits the list can set a lower limit.
        retry_on: Retry only these exception types. Defaults to all. An exception group is retried only if each of its
            exceptions would be retried.
        never_retry: Never retry these exception types.
        retry_strategy: Called with the exception and the attempt number. Returns `Retry`, `Snooze`, `RateLimited` or
            `Fail`, or None to apply the other options.
        version: The version of the argument schema, 1 by default. See `Task.upgrade`.
        encoding: The format of arguments and results, "json" (the default) or "msgpack".
        compression: "zlib" compresses arguments from 1 KiB to 8 MiB, and `max_payload_bytes` applies to the compressed
            size. Upgrade the workers before setting it. You can change it while jobs are queued.
        supplied: The parameters that a decorator on the function supplies. Callers leave them out.
        result_ttl: How long to store results apart from the history, or None to discard them. Defaults to 10 minutes,
            or to None for generators and functions annotated `-> None`.
        expires_in: Start no attempt later than this after the job was first due, and dead-letter the job instead. A
            job that has finished a durable step or an item of `Context.iterate`, or has started jobs with
            `Context.wait_for`, continues. So does a job that was cut off in a step with `undo` or `irreversible`, to
            learn whether the step took effect. Defaults to never.
        history: Whether to record its jobs, True by default. "metadata" omits arguments, headers and results.
        executor: Where a sync function runs. By default, its job never runs beside another `def` job in the same
            process: it gets a task process if the worker has them, and otherwise runs alone in the worker process.
            "thread" declares the function thread-safe, so that its jobs share the worker process. "process" always
            uses a task process, and implies `interruptible`.
        reuse_process: False ends the task process after each job of this task, so that nothing which the job has left
            behind reaches another job. Such a job always runs in a task process. Defaults to True.
        interruptible: Whether a `def` task gets `asyncio.CancelledError` at once when its job is cancelled, outlasts a
            shutdown or loses its lease, as async tasks always do. Defaults to False, because the exception
            can arrive between any two of the task's calls. Before `echomq worker` exits, it interrupts every task.
        on_commit: Whether to wait for the current database transaction before sending a job. It is read by middleware,
            such as the Django integration, and has no effect otherwise. Defaults to the middleware's choice.
        on_type_mismatch: "error", the default, rejects an argument or result that does not match its annotation. "warn"
            logs one warning per parameter and passes the value on unchanged, which is meant for migrations. "warn" only
            works for values that can be serialized without an annotation. Set it in both producers and workers.
        outlive_lease: Whether a running attempt continues after its lease is lost. An attempt in a thread does so by
            default. The attempt's outcome is discarded, and another attempt may run at the same time. Timeouts still
            apply.
        tags: Up to 8 labels to find its jobs by. They can include arguments, as in `["order:{order_id}"]` or
            `["user:{order.user_id}"]`.
        unique: True or a `Unique` to drop a job while an equivalent one exists. Defaults to False.
        limit: A `Limit` on the concurrency, rate or order of its jobs, as a whole or for each key. Defaults to none.
    """

    __slots__ = ("_backend", "_options", "_registry")

    def __init__(self, registry: MutableTaskRegistry, backend: TaskBackend, options: TaskOptions | None = None) -> None:
        self._registry = registry
        self._backend = backend
        self._options: TaskOptions = options or {}

    # Each group of overloads covers a coroutine function, an async generator and a sync function.

    # A first parameter of type `object` or `Any` would be mistaken for a Context, so leave these arguments untyped.
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[object, P], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[..., R, ..., Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, G: AsyncIterator[object]](
        self, function: Callable[Concatenate[object, P], G], /
    ) -> TaskFunction[..., None, ..., G]: ...
    @overload
    def __call__[**P, R](  # type: ignore[overload-overlap]
        self, function: Callable[Concatenate[object, P], R], /
    ) -> TaskFunction[..., R, ..., R]: ...

    # With a Context, which is not an argument of enqueue().
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Context, P], Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, R, Concatenate[Context, P], Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, G: AsyncIterator[object]](
        self, function: Callable[Concatenate[Context, P], G], /
    ) -> TaskFunction[P, None, Concatenate[Context, P], G]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Context, P], R], /
    ) -> TaskFunction[P, R, Concatenate[Context, P], R]: ...

    # Without a Context.
    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> TaskFunction[P, R, P, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__[**P, G: AsyncIterator[object]](self, function: Callable[P, G], /) -> TaskFunction[P, None, P, G]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R, P, R]: ...

    @overload
    def __call__(self, function: None = None, /, **options: Unpack[TaskOptions]) -> "TaskDecorator": ...
    def __call__(self, function: Callable[..., Any] | None = None, /, **options: Unpack[TaskOptions]) -> object:
        """Register `function`, or return a reusable decorator with these options added.

        Raises:
            InvalidTaskError: The function cannot be a task, or its name is already registered.
            ValidationError: An option is unknown or has an invalid value.
        """
        merged: TaskOptions = {**self._options, **options}
        if function is None:
            check_options(merged)
            return TaskDecorator(self._registry, self._backend, merged)
        return _register(self._registry, self._backend, function, merged)


class BatchTaskOptions(TaskOptions, total=False):
    """The keyword arguments of `@app.batch_task`. `BatchTaskDecorator` documents them."""

    max_size: int
    max_wait: Duration
    per_lane: bool


class BatchTaskDecorator:
    """Register a function that handles many jobs in one call: `@app.batch_task(max_size=500, max_wait=2)`.

    Callers enqueue one value per job. The function, which can be sync or async, receives a list of `BatchItem` and
    reports their outcomes. A `Context` for the whole batch can precede that list, and `Depends` parameters can follow.

    Example:
        ```py
        @app.batch_task
        def index(items: list[BatchItem[int]]) -> None:
            search.index([item.value for item in items])

        index.enqueue(42)
        ```

    Keyword Args:
        max_size: The maximum number of jobs in a batch, from 1 to 1,000. Defaults to 100.
        max_wait: How long a worker waits for more jobs after it has received the first, in seconds or as a timedelta.
            Defaults to 1 second.
        per_lane: Whether all jobs of a batch must be in the same lane. Defaults to False.
        **options: The options of `@app.task`. Timeouts apply to the whole batch.
    """

    __slots__ = ("_backend", "_options", "_registry")

    def __init__(self, registry: MutableTaskRegistry, backend: TaskBackend, options: BatchTaskOptions) -> None:
        self._registry = registry
        self._backend = backend
        self._options = options

    @overload
    def __call__[T, R, **P, CallR](
        self, function: Callable[Concatenate[list[BatchItem[T, R]], P], CallR], /
    ) -> TaskFunction[[T], R, Concatenate[list[BatchItem[T, R]], P], CallR]: ...
    @overload
    def __call__[T, R, **P, CallR](
        self, function: Callable[Concatenate[Context, list[BatchItem[T, R]], P], CallR], /
    ) -> TaskFunction[[T], R, Concatenate[Context, list[BatchItem[T, R]], P], CallR]: ...
    @overload
    def __call__(self, function: None = None, /, **options: Unpack[BatchTaskOptions]) -> "BatchTaskDecorator": ...
    def __call__(self, function: Callable[..., Any] | None = None, /, **options: Unpack[BatchTaskOptions]) -> object:
        """Register `function`, or return a reusable decorator with these options added.

        Raises:
            InvalidTaskError: The function cannot be a batch task, or its name is already registered.
            ValidationError: An option is unknown or has an invalid value.
        """
        merged: BatchTaskOptions = {**self._options, **options}
        task_options: dict[str, Any] = dict(merged)
        policy = BatchPolicy.create(**{name: task_options.pop(name) for name in BATCH_OPTIONS if name in task_options})
        check_options(task_options, extra_names=BATCH_OPTIONS)
        if function is None:
            return BatchTaskDecorator(self._registry, self._backend, merged)
        return _register(self._registry, self._backend, function, cast("TaskOptions", task_options), policy)


def _register(
    registry: MutableTaskRegistry,
    backend: TaskBackend,
    function: Callable[..., Any],
    options: TaskOptions,
    batch: BatchPolicy | None = None,
) -> object:
    definition = define_task(function, options, registry.types, defaults=registry.defaults, batch=batch)
    definition = replace(definition, get_keyring=lambda: registry.keyring)
    task: TaskFunction[..., Any, ..., Any] = TaskFunction(definition, backend)
    registry.add(task)
    return task
