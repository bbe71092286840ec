"""Validate a function and its task options, producing a `TaskDefinition`.

`@app.task` calls `define_task` once, when the task's module is imported. The producer reads the definition to build
jobs, and the worker reads it to run them. `define_reference` builds a *reference* for `EchoMQ.task_by_name`: the
definition of a task that this process only knows by name.

A *limiter* is the name that the jobs under one limit share, for example all jobs of a task that have the same
`order_id`.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property
from types import FunctionType, MethodType
from typing import Any, Final, Literal, TypedDict, cast

from echomq._utils.errors import unknown_option_error
from echomq._utils.introspection import get_signature, is_async_callable, wraps_async_callable
from echomq._utils.paths import parse_path
from echomq._utils.text import did_you_mean, format_duration_ms
from echomq._utils.validation import (
    Duration,
    check_flag,
    check_number,
    check_parameter_names,
    check_type,
    to_ms,
    to_plain_number,
)
from echomq.engine.tasks.arguments import ArgumentCodec, Arguments
from echomq.engine.tasks.batch import BATCH_OPTIONS, ITEM_PARAMETER, BatchPolicy
from echomq.engine.tasks.options.job_tags import check_tag_templates, template_parameters
from echomq.engine.tasks.options.limit import (
    Limit,
    cost_parameters,
    key_parameters,
    limiter_name,
    normalize_argument,
    normalize_id,
)
from echomq.engine.tasks.options.naming import check_aliases, check_stored_name, check_task_name, default_task_name
from echomq.engine.tasks.options.on_commit import OnCommit, check_on_commit
from echomq.engine.tasks.options.unique import Unique, check_unique
from echomq.engine.tasks.retry import BackoffOption, RetryPolicy, RetryStrategy
from echomq.engine.tasks.schema import TaskSchema, Upgrades
from echomq.engine.tasks.signature import batch_returns_none
from echomq.errors import InvalidArgumentsError, InvalidOptionError, InvalidTaskError
from echomq.protocol.keys import LaneName, check_queue, lane_name
from echomq.protocol.validation import check_priority
from echomq.serialization.codecs import Encoding
from echomq.serialization.encryption import NO_KEYS, Keyring
from echomq.serialization.envelope import MAX_VERSION, CompressingWriter, Compression, EnvelopeWriter
from echomq.serialization.hints import (
    returns_none,
)
from echomq.serialization.tags import TypeRegistry

DEFAULT_RESULT_TTL_MS: Final = 600_000

_ENQUEUE_ONLY_OPTIONS: Final = ("delay", "at", "job_id", "headers", "wait_for_capacity", "unique_key")
_CELERY_OPTION_HINTS: Final = {
    "acks_late": "Jobs are always acknowledged after they run. Use `max_attempts=1` if one must not start twice.",
    "base": "Use `unique=True` instead of a lock, `@app.batch_task` for batches, and middleware for hooks.",
    "bind": "Remove it and replace `self` with `ctx: Context`.",
    "ignore_result": "Use `result_ttl=None` to discard results.",
    "max_retries": "Did you mean `max_attempts`? It also counts the first attempt.",
    "once": "Use `unique=True`, or `unique=Unique(by=[...])` to compare only some arguments.",
    "rate_limit": 'Use `limit=Limit(rate="30/m")`, which applies to all workers together.',
}

HistoryMode = bool | Literal["metadata"]
"""What the history keeps of a task's jobs: everything, nothing, or everything except arguments, headers and result."""

ExecutorName = Literal["thread", "process"]
"""Where a worker runs a sync task. Without one, each job has its process to itself."""


class TaskKind(StrEnum):
    """How the worker runs a task's function."""

    COROUTINE = "coroutine"  # on the event loop
    GENERATOR = "generator"  # on the event loop, reporting each yielded value as progress
    SYNC = "sync"  # in a task process or a thread


class TaskDefaults(TypedDict, total=False):
    """The task options that `EchoMQ(task_defaults=...)` can set for every task. `TaskDecorator` documents them.

    A task's own option takes precedence, even if it is None. `executor` is ignored by async tasks, `reuse_process` by
    async and thread tasks, `result_ttl` by tasks that have no result, and `hard_timeout` by tasks that set their own
    `timeout`.
    """

    lane: LaneName | None
    priority: int
    max_attempts: int | None
    timeout: Duration | None
    hard_timeout: Duration | None
    backoff: BackoffOption | None
    retry_on: type[BaseException] | tuple[type[BaseException], ...] | None
    never_retry: type[BaseException] | tuple[type[BaseException], ...]
    retry_strategy: RetryStrategy | None
    encoding: Encoding
    compression: Compression | None
    result_ttl: Duration | None
    expires_in: Duration | None
    history: HistoryMode
    executor: ExecutorName | None
    reuse_process: bool
    interruptible: bool
    cancel_timeout: Duration | None
    on_commit: OnCommit
    on_type_mismatch: Literal["error", "warn"]


class TaskOptions(TaskDefaults, total=False):
    """The keyword arguments of `@app.task`. `TaskDecorator` documents them."""

    name: str | None
    aliases: Sequence[str]
    queue: str
    version: int
    supplied: Sequence[str]
    outlive_lease: bool
    tags: Sequence[str]
    unique: Unique | bool | None
    limit: Limit | None


@dataclass(frozen=True, kw_only=True)
class TaskDefinition:
    """A task's function and validated options, with durations in milliseconds. Internal.

    Attributes:
        inherits_lane: Whether the task has no `lane` option, so that its jobs may take the lane of the job that
            enqueues them.
        batch: How jobs are grouped, if this is a batch task. `schema` then describes one job.
        is_reference: True if only the task's name is known. Such a task can be enqueued but not run.
        by_queue: The copies that `on_queue` has made. The original and its copies share this dict, which is how
            `is_same_task` recognizes them.
    """

    name: str
    aliases: tuple[str, ...]
    queue: str
    lane: str | None
    inherits_lane: bool = True
    priority: int = 0
    function: Callable[..., Any]
    kind: TaskKind
    is_exclusive: bool = False
    """Whether this is a `def` task without `executor="thread"`. Its jobs share no process with other `def` jobs."""
    requires_process: bool = False
    """Whether its jobs wait for a task process, instead of falling back to a thread of the worker process."""
    reuses_process: bool = True
    policy: RetryPolicy
    timeout_ms: int | None
    grace_ms: int | None
    """The time from `timeout` to `hard_timeout`, or None without a `hard_timeout`.

    It also applies to a job that overrides `timeout`.
    """
    result_ttl_ms: int | None
    keep_ms: int | None = DEFAULT_RESULT_TTL_MS
    """The option `result_ttl`.

    By default, a task that returns None has no `result_ttl_ms`, but still keeps the results of its steps and its last
    progress report.
    """
    expires_in_ms: int | None
    history: HistoryMode = True
    outlives_lease: bool = False
    is_interruptible: bool = False
    """Whether every reason to stop raises an exception in the task's thread, and not only a timeout."""
    cancel_timeout_ms: int | None = None
    encoding: Encoding
    schema: TaskSchema
    writer: EnvelopeWriter
    upgrades: Upgrades
    on_commit: Any = None  # An `OnCommit`, which msgspec cannot describe.
    batch: BatchPolicy | None = None
    unique: Unique | None = None
    tags: tuple[str, ...] = ()
    limit: Limit | None = None
    is_reference: bool = False
    unwrap_arguments: Callable[[dict[str, Any]], dict[str, Any]] | None = field(default=None, compare=False)
    """For a job that wraps a Celery or Django task: converts the job's arguments to those of the wrapped task."""
    wrapped: Callable[..., Any] | None = field(default=None, compare=False)
    """For a job that wraps a Django task: the function that is called with the job's argument `kwargs`."""
    get_keyring: Callable[[], Keyring] = field(default_factory=lambda: lambda: NO_KEYS, compare=False)
    by_queue: dict[str, "TaskDefinition"] = field(default_factory=dict, compare=False)

    def on_queue(self, queue: str) -> "TaskDefinition":
        """Return the definition of the same task on another queue. Raises `InvalidNameError`."""
        if check_queue(queue) == self.queue:
            return self
        return self.by_queue.get(queue) or self.by_queue.setdefault(queue, replace(self, queue=queue))

    def limiter(self, codec: ArgumentCodec, arguments: Arguments, lane: str | None) -> str:
        """Return the name of a call's limiter, or raise a `ValidationError` if the arguments lack the limit's key."""
        assert self.limit is not None
        check_parameter_names("key", (path[0] for path in self.limit.paths), self.name, codec.names)
        return limiter_name(self.limit, self.name, lane, codec.select(arguments, self.limit.paths, self.normalize_key))

    def normalize_key(self, path: tuple[str, ...], value: Any) -> object:
        """Return what stands for the value at a path of the arguments in the key of `limit` or `unique`."""
        if (param := self.find_unannotated(path)) is None:
            return value
        return normalize_argument(param, value) if len(path) == 1 else normalize_id(value)

    def find_unannotated(self, path: Sequence[str]) -> inspect.Parameter | None:
        """Return the parameter that a path of the arguments starts with, if that parameter has no annotation."""
        names = path if self.wrapped is None else path[1:]
        return self._unannotated.get(names[0]) if names else None

    @cached_property
    def _unannotated(self) -> Mapping[str, inspect.Parameter]:
        parameters = dict(get_signature(self.wrapped or self.function).parameters)
        if self.batch is not None:  # The list of items stands for the value of each job.
            others = {*self.schema.signature.supplied, *(param.name for param in self.schema.signature.injected)}
            parameters = {ITEM_PARAMETER: next(param for name, param in parameters.items() if name not in others)}
        return {name: param for name, param in parameters.items() if param.annotation is param.empty}

    def cost(self, codec: ArgumentCodec, arguments: Arguments) -> int:
        """Return the cost of a call under the task's limit, or raise a `ValidationError` if it could never start."""
        if (limit := self.limit) is None or limit.cost is None:
            return 0
        path = parse_path(limit.cost)
        check_parameter_names("cost", path[:1], self.name, codec.names)
        cost = codec.value_at(arguments, path, "cost")
        if type(cost) is not int:
            cost = to_plain_number(cost)
        if not isinstance(cost, int) or isinstance(cost, bool) or cost < 0:
            found = cost if isinstance(cost, int | float | None) else type(cost).__name__
            reason = f"`{limit.cost}` is the job's cost, so it must be an integer of at least 0, got {found}"
            raise InvalidArgumentsError(self.name, reason, parameter=path[0])
        for quota in limit.quotas:
            if quota.is_cost and cost > quota.count:
                reason = f"`{limit.cost}` is {cost}, which can never fit the `cost_quota` of {quota}."
                raise InvalidArgumentsError(
                    self.name, f"{reason} Split the job, or raise the quota.", parameter=path[0]
                )
        return cost

    def check_cost(self, encoded: bytes) -> None:
        """Raise the errors of `cost` for serialized arguments, so that a producer rejects the job before sending it."""
        if self.limit is not None and (names := cost_parameters(self.limit)):
            self.cost(self.schema.codec, self.schema.codec.decode_some(encoded, names))

    def is_same_task(self, other: "TaskDefinition") -> bool:
        """Return whether the definitions differ at most in their queue."""
        return self.by_queue is other.by_queue

    @cached_property
    def secret_paths(self) -> tuple[str, ...]:
        """Where the values of the parameters that are declared secret can be in the stored arguments."""
        return self.schema.signature.secret_paths

    @property
    def names(self) -> tuple[str, ...]:
        """The name, followed by the aliases."""
        return (self.name, *self.aliases)

    @cached_property
    def version(self) -> int:
        """The current payload version."""
        return self.upgrades.version

    @property
    def location(self) -> str:
        """The function's `file:line`, for error messages."""
        code = getattr(inspect.unwrap(self.function), "__code__", None)
        return "<unknown>" if code is None else f"{code.co_filename}:{code.co_firstlineno}"

    def __repr__(self) -> str:
        return f"TaskDefinition({self.name!r}, queue={self.queue!r}, {self.kind})"


def _no_secret_paths(_name: str) -> tuple[str, ...]:
    """Return no paths. The registry replaces this default with its own lookup when it creates a reference."""
    return ()


@dataclass(frozen=True, kw_only=True, repr=False)
class TaskReference(TaskDefinition):
    """The definition of a task that is only known by name. Internal."""

    find_secret_paths: Callable[[str], tuple[str, ...]] = field(default=_no_secret_paths, compare=False)

    @property
    def secret_paths(self) -> tuple[str, ...]:
        """The secret paths of the registered task with this name. Not cached, as that task may be registered later."""
        return self.find_secret_paths(self.name)


def define_task(
    function: Callable[..., Any],
    options: TaskOptions,
    types: TypeRegistry | None = None,
    *,
    defaults: TaskDefaults | None = None,
    batch: BatchPolicy | None = None,
) -> TaskDefinition:
    """Build the definition of a task that can use the application's registered `types`.

    Raises:
        InvalidTaskError: The function cannot be a task. Forward references and custom types are checked on first use.
        ValidationError: An option is unknown or has an invalid value.
    """
    check_options(options)
    _check_function(function)
    # `own` has the options of the decorator alone, and `options` also has the application's defaults.
    own, options = options, _apply_defaults(options, defaults or {}, function)
    name = options.get("name")
    name = check_task_name(default_task_name(function) if name is None else name)
    encoding = options.get("encoding", "json")
    if encoding not in ("json", "msgpack"):
        raise InvalidOptionError("encoding", encoding, "'json' or 'msgpack'")
    version = check_number("version", options.get("version", 1), minimum=1, maximum=MAX_VERSION)
    kind = _task_kind(name, function, executor := options.get("executor"))
    if batch is not None and kind is TaskKind.GENERATOR:
        raise InvalidTaskError(name, "a batch task cannot be a generator. Use `item.context.progress(...)` instead.")
    if own.get("interruptible") is False and (kind is not TaskKind.SYNC or executor == "process"):
        problem = 'an async task or a task with `executor="process"` is always interrupted when its job has to stop'
        raise InvalidTaskError(name, f"{problem}. Remove `interruptible=False`, or use a plain `def` task.")
    is_exclusive = kind is TaskKind.SYNC and executor != "thread"
    reuses_process = check_flag("reuse_process", (options if is_exclusive else own).get("reuse_process", True))
    if not (reuses_process or is_exclusive):
        problem = 'an async task or a task with `executor="thread"` has no process of its own'
        raise InvalidTaskError(name, f"{problem}. Remove `reuse_process=False`, or use a plain `def` task.")
    timeout_ms, grace_ms = timeouts_ms(options)
    lane = options.get("lane")
    supplied = _check_supplied(options.get("supplied", ()))
    result_ttl_ms = _optional_ms("result_ttl", options.get("result_ttl", DEFAULT_RESULT_TTL_MS / 1000))
    has_result = kind is not TaskKind.GENERATOR and not (returns_none if batch is None else batch_returns_none)(
        function
    )
    tags = check_tag_templates(options["tags"], None if batch else function) if "tags" in options else ()
    limit = _check_limit(options, batch)
    definition = TaskDefinition(
        name=name,
        aliases=check_aliases(name, options.get("aliases", ())),
        queue=check_queue(options.get("queue", "default")),
        lane=None if lane is None else lane_name(lane),
        inherits_lane="lane" not in options,
        priority=check_priority(options.get("priority", 0)),
        function=function,
        kind=kind,
        is_exclusive=is_exclusive,
        requires_process=executor == "process" or not reuses_process,
        reuses_process=reuses_process,
        policy=RetryPolicy.for_task(own, defaults or {}),
        timeout_ms=timeout_ms,
        grace_ms=grace_ms,
        result_ttl_ms=result_ttl_ms if has_result or "result_ttl" in own else None,
        keep_ms=result_ttl_ms,
        expires_in_ms=_optional_ms("expires_in", options.get("expires_in")),
        outlives_lease=check_flag("outlive_lease", options.get("outlive_lease", False)),
        cancel_timeout_ms=_optional_ms("cancel_timeout", options.get("cancel_timeout")),
        is_interruptible=check_flag("interruptible", options.get("interruptible", False)) or executor == "process",
        history=_history_mode(options.get("history", True)),
        encoding=encoding,
        schema=TaskSchema(
            name,
            function,
            encoding,
            types or TypeRegistry(),
            supplied=supplied,
            stores_result=result_ttl_ms is not None,
            is_batch=batch is not None,
            is_lenient=_is_lenient(options.get("on_type_mismatch", "error")),
            public_names=template_parameters(tags).union(
                key_parameters(limit) | cost_parameters(limit) if limit else ()
            ),
        ),
        batch=batch,
        writer=_writer_class(options.get("compression"))(name, version, encoding),
        upgrades=Upgrades(name, version),
        on_commit=check_on_commit(options.get("on_commit")),
        unique=check_unique(options.get("unique")),
        tags=tags,
        limit=limit,
    )
    for option in [each for each in (limit, definition.unique) if each is not None]:
        check_stored_name(name, definition.aliases, type(option).__name__, option.name)
    # Report a misspelled parameter name at import time. This check also accepts injected parameters, because the
    # annotations may not be resolvable yet. `build_job` does the exact check for each job.
    if batch is None and (limit or definition.unique):
        parameters = tuple(get_signature(function).parameters)
        if definition.unique is not None:
            check_parameter_names("by", definition.unique.by or (), name, parameters)
        if limit is not None:
            check_parameter_names("key", (path[0] for path in limit.paths), name, parameters)
            check_parameter_names("cost", cost_parameters(limit), name, parameters)
    definition.schema.check()
    return definition


def define_reference(
    name: str, *, queue: str, version: int, types: TypeRegistry, defaults: TaskDefaults | None = None
) -> TaskReference:
    """Build the definition of a task that is defined elsewhere. It accepts any arguments and any result."""
    # Unset `max_attempts`, even if the defaults have it. A value that is stored with the job would override the
    # `max_attempts` of the real task, which only the worker knows.
    options: TaskOptions = {"name": check_task_name(name), "queue": queue, "version": version, "max_attempts": None}
    definition = define_task(_remote_function, options, types, defaults=defaults)
    writer = type(definition.writer)(name, version, definition.encoding, by_name=True)
    return TaskReference(**vars(replace(definition, writer=writer, is_reference=True)))


def check_defaults(defaults: TaskDefaults) -> TaskDefaults:
    """Return a copy of an application's task defaults, or raise `ValidationError`."""
    check_type("task_defaults", defaults, Mapping, 'a mapping of task options, such as {"timeout": 300}')
    check_options(defaults)
    for name, value in defaults.items():
        if name not in TaskDefaults.__annotations__:
            hint = "Use `EchoMQ(queue=...)`." if name == "queue" else "Set it on each task."
            raise InvalidOptionError(name, value, "omitted from `task_defaults`", hint=hint)
    if defaults:
        define_task(_remote_function, {"name": "defaults"}, defaults=defaults)  # Validates the values.
    return cast("TaskDefaults", dict(defaults))


def _apply_defaults(options: TaskOptions, defaults: TaskDefaults, function: Callable[..., Any]) -> TaskOptions:
    applicable = defaults.copy()
    if "timeout" in options:
        applicable.pop("hard_timeout", None)
    if _is_async(function):
        applicable.pop("executor", None)
    return cast("TaskOptions", {**applicable, **options})


def _remote_function(*args: Any, **kwargs: Any) -> Any:
    """A task that is defined elsewhere."""
    raise TypeError("A task reference cannot run")


def check_options(options: Mapping[str, object], *, extra_names: Sequence[str] = ()) -> None:
    """Raise `InvalidOptionError` if a name is not a task option."""
    valid_names = (*extra_names, *sorted(TaskOptions.__annotations__))
    for name, value in options.items():
        if name in valid_names:
            continue
        if name in BATCH_OPTIONS:
            hint = "It is an option of `@app.batch_task`."
        elif name in _ENQUEUE_ONLY_OPTIONS:
            hint = f"Set it when enqueueing: `task.options({name}=...).enqueue(...)`."
        else:
            hint = _CELERY_OPTION_HINTS.get(name) or did_you_mean(name, valid_names)
        raise unknown_option_error("task", name, value, valid_names, hint=hint)


def _check_limit(options: TaskOptions, batch: BatchPolicy | None) -> Limit | None:
    limit = options.get("limit")
    check_type("limit", limit, Limit | None, 'a limit such as Limit(concurrency=1, key="order_id")')
    if limit is not None and limit.ordered and options.get("unique"):
        hint = "Use `Limit(concurrency=1)` instead, or debounce the task so that its latest call runs last."
        raise InvalidOptionError("unique", options["unique"], "omitted when the limit is `ordered`", hint=hint)
    if limit is not None and batch is not None:
        _check_batch_limit(limit, batch)
    return limit


def _check_batch_limit(limit: Limit, batch: BatchPolicy) -> None:
    """A limit admits jobs, not batches, so reject one under which a batch could never fill."""
    if limit.ordered:
        hint = "An ordered key runs one job at a time. Use `@app.task`, and pass several items to each job."
        raise InvalidOptionError("ordered", limit.ordered, "omitted for a batch task", hint=hint)
    # With one limiter for all jobs of a batch, at most `concurrency` of them can be active at once.
    has_one_limiter = limit.key is None and (batch.per_lane or not limit.per_lane)
    if has_one_limiter and limit.concurrency is not None and limit.concurrency < batch.max_size:
        hint = "The limit counts jobs, not batches. Raise it, or lower `max_size`."
        raise InvalidOptionError("concurrency", limit.concurrency, f"at least `max_size` ({batch.max_size})", hint=hint)


def _check_supplied(names: object) -> tuple[str, ...]:
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise InvalidOptionError("supplied", names, 'a list of parameter names, such as ["db"]')
    return tuple(names)


def _check_function(function: Any) -> None:
    # Decorators such as `lru_cache` return callable objects, which lead to the function through `__wrapped__`.
    # An object with a `definition` is already a task.
    is_excluded = isinstance(function, staticmethod | MethodType | type) or hasattr(function, "definition")
    if is_excluded or not callable(function) or not isinstance(inspect.unwrap(function), FunctionType):
        label = getattr(function, "__qualname__", None) or repr(function)[:100]
        raise InvalidTaskError(str(label), _describe_non_function(function))
    if function.__name__ == "<lambda>":
        raise InvalidTaskError("<lambda>", "a lambda has no name or annotations. Define the function with `def`.")
    first = next(iter(get_signature(function).parameters), None)
    owner = function.__qualname__.rpartition(".")[0]
    if first in ("self", "cls") and owner and not owner.endswith("<locals>"):
        raise InvalidTaskError(function.__qualname__, "methods cannot be tasks. Use a module-level function.")


def _describe_non_function(value: object) -> str:
    if hasattr(value, "definition"):
        return "it is already a task. Apply `@app.task` once, below any `@app.every` or `@app.cron`."
    problem = f"expected a function, got {type(value).__name__}"
    if isinstance(value, str):
        return f"{problem}. To set the queue, use `@app.task(queue={value!r})`."
    if isinstance(value, staticmethod | classmethod):
        return f"{problem}. Decorate the underlying function."
    return problem


def _is_async(function: Callable[..., Any]) -> bool:
    """Return whether the function is a coroutine function or an async generator.

    Only the outermost decorator counts, except that a sync wrapper around an async generator is assumed to return that
    generator.
    """
    return is_async_callable(function) or any(map(inspect.isasyncgenfunction, (function, inspect.unwrap(function))))


def _task_kind(name: str, function: Callable[..., Any], executor: ExecutorName | None) -> TaskKind:
    inner = inspect.unwrap(function)
    if executor not in (None, "thread", "process"):
        raise InvalidOptionError("executor", executor, "'thread' or 'process'")
    if inspect.isgeneratorfunction(function) or inspect.isgeneratorfunction(inner):
        raise InvalidTaskError(name, "sync generators are not supported. Use `async def` to yield progress.")
    if _is_async(function):
        if executor is not None:
            raise InvalidTaskError(name, f"`executor={executor!r}` requires a sync function, not `async def`")
        return TaskKind.COROUTINE if is_async_callable(function) else TaskKind.GENERATOR
    if executor == "process":
        if "<locals>" in inner.__qualname__:
            raise InvalidTaskError(
                name, "the process executor requires a module-level function that a subprocess can import"
            )
        return TaskKind.SYNC
    # A sync wrapper around an async function may return a coroutine that needs the worker's event loop, so it counts
    # as a coroutine task. The worker still calls the wrapper itself in a thread.
    return TaskKind.COROUTINE if wraps_async_callable(function) else TaskKind.SYNC


def _writer_class(compression: object) -> type[EnvelopeWriter]:
    if compression not in (None, "zlib"):
        raise InvalidOptionError("compression", compression, "'zlib' or None")
    return EnvelopeWriter if compression is None else CompressingWriter


def _is_lenient(mode: str) -> bool:
    if mode not in ("error", "warn"):
        raise InvalidOptionError("on_type_mismatch", mode, "'error' or 'warn'")
    return mode == "warn"


def _history_mode(mode: HistoryMode) -> HistoryMode:
    if not isinstance(mode, bool) and mode != "metadata":
        raise InvalidOptionError("history", mode, "True, False or 'metadata'")
    return mode


def _optional_ms(name: str, value: Duration | None) -> int | None:
    return None if value is None else to_ms(name, value, minimum=1)


def timeouts_ms(options: Mapping[str, Any]) -> tuple[int | None, int | None]:
    """Return the timeout, and the time from it to the hard timeout.

    For example, `timeout=10, hard_timeout=15` gives (10000, 5000), and `hard_timeout=15` alone gives (15000, 0).
    """
    timeout_ms = _optional_ms("timeout", options.get("timeout"))
    hard_ms = _optional_ms("hard_timeout", options.get("hard_timeout"))
    if hard_ms is None:
        return timeout_ms, None
    if timeout_ms is None:
        return hard_ms, 0
    if hard_ms < timeout_ms:
        raise InvalidOptionError(
            "hard_timeout", options["hard_timeout"], f"at least `timeout` ({format_duration_ms(timeout_ms)})"
        )
    return timeout_ms, hard_ms - timeout_ms
