"""A task as it is declared: every setting checked, before anything is sent or run.

What a task takes and returns, worked out as soon as its hints can be read.

A hint may name what its module defines further down, so a hint that cannot be read where the task is declared is tried
again at the first use. Only then is it an error.

How payloads of older versions become payloads of the version that runs.
"""

import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from types import FunctionType
from typing import Any, Final, TypedDict

from echomq._utils.text import did_you_mean
from echomq._utils.validation import Duration, check_number, to_ms
from echomq.errors import DecodeError, InvalidOptionError, InvalidTaskError, UnknownOptionError, UnknownTaskError
from echomq.protocol.keys import check_lane, check_queue
from echomq.tasks.retry import Backoff, RetryPolicy, RetryStrategy
from echomq.tasks.serialization.arguments import ArgumentCodec
from echomq.tasks.serialization.codecs import Encoding
from echomq.tasks.serialization.envelope import MAX_VERSION, EnvelopeWriter
from echomq.tasks.serialization.hints import UnresolvedHintError, UnsupportedHintError, returns_none
from echomq.tasks.serialization.results import ResultCodec
from echomq.tasks.signature import TaskSignature, inspect_signature

__all__ = [
    "DEFAULT_RESULT_TTL_MS",
    "TASK_ALLOWED",
    "TaskDefinition",
    "TaskKind",
    "TaskOptions",
    "TaskSchema",
    "Upgrade",
    "Upgrades",
    "check_options",
    "define_task",
]


class TaskSchema:
    """The signature of a task and what encodes by it. Safe to use from several threads."""

    __slots__ = ("_arguments", "_encoding", "_function", "_results", "_signature", "_task")

    def __init__(self, task: str, function: Callable[..., object], encoding: Encoding) -> None:
        self._task = task
        self._function = function
        self._encoding: Encoding = encoding
        self._signature: TaskSignature | None = None
        self._arguments: dict[Encoding, ArgumentCodec] = {}
        self._results: ResultCodec | None = None

    @property
    def signature(self) -> TaskSignature:
        """What the function takes. Raises `InvalidTaskError` as long as a hint cannot be read."""
        if self._signature is None:
            try:
                self._signature = inspect_signature(self._function)
            except (UnresolvedHintError, UnsupportedHintError) as error:
                raise self._refused(error) from error
        return self._signature

    @property
    def results(self) -> ResultCodec:
        """What encodes results. Raises `InvalidTaskError` as `signature` does."""
        if self._results is None:
            self._results = ResultCodec(self._task, self.signature.returns, self._encoding)
        return self._results

    def arguments(self, encoding: Encoding) -> ArgumentCodec:
        """Return what encodes arguments. Raises `InvalidTaskError` as `signature` does.

        Payloads may lie in the queue that were written when the task had another encoding.
        """
        coder = self._arguments.get(encoding)
        if coder is None:
            coder = self._arguments[encoding] = ArgumentCodec(self._task, self.signature, encoding)
        return coder

    def check(self) -> None:
        """Raise `InvalidTaskError` for what is wrong for good; pass over hints that may name what comes later."""
        try:
            self.arguments(self._encoding)
        except InvalidTaskError as error:
            if not isinstance(error.__cause__, UnresolvedHintError):
                raise

    def _refused(self, error: UnresolvedHintError | UnsupportedHintError) -> InvalidTaskError:
        if error.parameter == "return":
            return InvalidTaskError(self._task, f"its result {error}")
        return InvalidTaskError(self._task, str(error), parameter=error.parameter)


Upgrade = Callable[[dict[str, Any]], dict[str, Any]]
"""Arguments by name, as they stand in a payload of one version, to those of the next."""


class Upgrades:
    """The upgrades of one task, whose payloads are of version `v` today: one for each step from a version before."""

    __slots__ = ("_steps", "_task", "v")

    def __init__(self, task: str, v: int) -> None:
        self._task = task
        self._steps: dict[int, Upgrade] = {}
        self.v = v

    def add(self, from_version: int, upgrade: Upgrade) -> None:
        """Have payloads of `from_version` upgraded to the next version. Raises `InvalidOptionError` and `InvalidTaskError`."""
        if not isinstance(from_version, int) or isinstance(from_version, bool) or not 1 <= from_version < self.v:
            raise InvalidOptionError("from_version", from_version, f"a version before the task's own, v={self.v}")
        if from_version in self._steps:
            raise InvalidTaskError(self._task, f"it has two upgrades from v={from_version}")
        self._steps[from_version] = upgrade

    def apply(self, arguments: dict[str, Any], v: int) -> dict[str, Any]:
        """Return arguments of version `v` as those of today's, one step after the other.

        Raises `UnknownTaskError` for a later version, which another worker may know, and `DecodeError` when a step is missing,
        fails, or returns no dict.
        """
        if v > self.v:
            raise UnknownTaskError(self._task, f"is known here as v={self.v} only, and the payload is v={v}", version=v)
        for step in range(v, self.v):
            arguments = self._step(step, arguments)
        return arguments

    def _step(self, from_version: int, arguments: dict[str, Any]) -> dict[str, Any]:
        upgrade = self._steps.get(from_version)
        if upgrade is None:
            raise DecodeError(self._task, f"it is of v={from_version}, from which the task has no upgrade")
        try:
            upgraded: object = upgrade(arguments)
        except Exception as error:
            raise DecodeError(self._task, f"its upgrade from v={from_version} raised {type(error).__name__}") from error
        if not isinstance(upgraded, dict):
            raise DecodeError(
                self._task, f"its upgrade from v={from_version} returned a {type(upgraded).__name__}, not a dict"
            )
        return upgraded


TASK_ALLOWED: Final = "1 to 128 of the characters A-Z a-z 0-9 . _ -"
DEFAULT_RESULT_TTL_MS: Final = 600_000
"""How long a result is kept unless the task says else, in ms."""
_TASK: Final = re.compile(r"[A-Za-z0-9._-]{1,128}")
_QUEUE: Final = "default"
_ALREADY: Final = (
    "it is a task already, by another decorator below this one: write `@app.every(…)` or `@app.cron(…)` first, and"
    " under them `@app.task(…)`, once and right above the function"
)


class TaskKind(StrEnum):
    """Where a task's function runs."""

    COROUTINE = "coroutine"  # in the worker's event loop
    GENERATOR = "generator"  # there too: an asynchronous generator, which streams its progress
    THREAD = "thread"  # a plain function, in a pool of threads
    PROCESS = "process"  # a plain function with cpu=True, in a pool of processes


class TaskOptions(TypedDict, total=False):
    """What can be said about a task where it is declared. Durations are seconds or a timedelta."""

    # Its name in payloads; without one, the function's name.
    name: str | None
    # Where its jobs wait, unless a call names another lane; the queue is the task's for good. Without one it is the
    # application's.
    queue: str
    lane: str | None
    # Attempts in all; None: as many as the worker gives to any job.
    max_attempts: int | None
    # How long one attempt may take; None: without end.
    timeout: Duration | None
    # The wait before the next attempt; seconds or a timedelta stand for the same wait each time. None: the worker's.
    backoff: Backoff | Duration | None
    # Which failures are retried: see `RetryPolicy`.
    retry_on: type[BaseException] | tuple[type[BaseException], ...] | None
    never_retry: type[BaseException] | tuple[type[BaseException], ...]
    decide: RetryStrategy | None
    # The version of its payloads. Raise it when their meaning changes, and add an `upgrade` from the one before.
    v: int
    # How arguments and results are written: "json" or "msgpack".
    encoding: Encoding
    # How long results are kept; None: not at all. Unless it is said, 10 minutes, and not at all where there is none:
    # for a function whose result has the hint None, and an asynchronous generator.
    result_ttl: Duration | None
    # A job that has not begun so long after it was due goes to dead; None: never.
    expires_in: Duration | None
    # Whether the function computes for long, so that it gets a process of its own.
    cpu: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDefinition:
    """A task. `shape` says what it takes and returns, `upgrades` how payloads of older versions become today's."""

    name: str
    queue: str
    lane: str | None
    function: Callable[..., Any]
    kind: TaskKind
    policy: RetryPolicy
    timeout_ms: int | None
    result_ttl_ms: int | None
    expires_in_ms: int | None
    encoding: Encoding
    schema: TaskSchema
    writer: EnvelopeWriter
    upgrades: Upgrades

    @property
    def version(self) -> int:
        """The version of its payloads."""
        return self.upgrades.v

    @property
    def location(self) -> str:
        """Where the function stands, for messages."""
        code = getattr(inspect.unwrap(self.function), "__code__", None)
        return "an unknown place" if code is None else f"{code.co_filename}:{code.co_firstlineno}"

    def __repr__(self) -> str:
        return f"Definition({self.name!r}, queue={self.queue!r}, {self.kind})"


def define_task(function: Callable[..., Any], options: TaskOptions) -> TaskDefinition:
    """Return the task that a function is by these options.

    Raises `InvalidTaskError` for a function that cannot be one, and `InvalidOptionError` or `InvalidNameError` for an option outside
    its range. A hint that names what does not exist yet is no error here, but at the first use.
    """
    check_options(options)
    name = _name_of(function, options.get("name"))
    encoding = options.get("encoding", "json")
    if encoding not in ("json", "msgpack"):
        raise InvalidOptionError("encoding", encoding, "'json' or 'msgpack'")
    v = check_number("v", options.get("v", 1), minimum=1, maximum=MAX_VERSION)
    shape = TaskSchema(name, function, encoding)
    kind = _kind_of(name, function, is_cpu=_is_cpu(options))
    definition = TaskDefinition(
        name=name,
        queue=check_queue(options.get("queue", _QUEUE)),
        lane=_lane_of(options.get("lane")),
        function=function,
        kind=kind,
        policy=_policy_of(options),
        timeout_ms=_ms_of("timeout", options.get("timeout")),
        result_ttl_ms=_result_ttl_ms(options, kind, function),
        expires_in_ms=_ms_of("expires_in", options.get("expires_in")),
        encoding=encoding,
        schema=shape,
        writer=EnvelopeWriter(name, v, encoding),
        upgrades=Upgrades(name, v),
    )
    shape.check()
    return definition


def check_options(options: Mapping[str, object]) -> None:
    """Raise `UnknownOptionError` for what a task does not have."""
    names = tuple(TaskOptions.__annotations__)
    for name, value in options.items():
        if name not in names:
            raise UnknownOptionError("a task", name, value, names, hint=_hint(name, names))


def _hint(name: str, names: tuple[str, ...]) -> str:
    if name in ("delay", "at", "job", "headers"):
        return f", which is said where a job is enqueued: `task.enqueue(…, {name}=…)`"
    return did_you_mean(name, names)


def _name_of(function: object, name: str | None) -> str:
    """Return a task's name: the function's own, without its module.

    A module's name would change with the file, and with how the program was started (`__main__`), while payloads lie in
    the queue; and other languages have none. Two tasks that would share a name are told apart by `name=`.
    """
    if not isinstance(function, FunctionType):
        what = getattr(function, "__qualname__", None) or repr(function)[:100]
        remedy = "the function inside it" if isinstance(function, staticmethod | classmethod) else "a function"
        if hasattr(function, "definition"):
            raise InvalidTaskError(str(what), _ALREADY)
        if isinstance(function, str):
            raise InvalidTaskError(
                str(what), f"a text is no function: to name the queue, write `@app.task(queue={function!r})`"
            )
        raise InvalidTaskError(str(what), f"a {type(function).__name__} is no function: declare {remedy}")
    if function.__name__ == "<lambda>":
        raise InvalidTaskError("<lambda>", "a lambda has no name and no hints: write a function")
    _check_no_method(function)
    chosen = function.__name__ if name is None else name
    if not isinstance(chosen, str) or _TASK.fullmatch(chosen) is None:
        raise InvalidTaskError(str(chosen), f"its name must be {TASK_ALLOWED}: give it one with `name=`")
    return chosen


def _check_no_method(function: FunctionType) -> None:
    first = next(iter(inspect.signature(function).parameters), None)
    holder = function.__qualname__.rpartition(".")[0]
    if first in ("self", "cls") and holder and not holder.endswith("<locals>"):
        raise InvalidTaskError(function.__qualname__, "it is a method, and a job has no object to call it on")


def _kind_of(name: str, function: Callable[..., Any], *, is_cpu: bool) -> TaskKind:
    inner = inspect.unwrap(function)
    # What is outermost decides: a decorator may make one of the other. A plain one hands on what is inside.
    is_coroutine = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(inner)
    is_generator = inspect.isasyncgenfunction(function) or inspect.isasyncgenfunction(inner)
    if inspect.isgeneratorfunction(function) or inspect.isgeneratorfunction(inner):
        raise InvalidTaskError(name, "it is a generator: only an `async def` may yield, to stream its progress")
    if is_cpu and (is_coroutine or is_generator):
        raise InvalidTaskError(name, "`cpu=True` is for plain functions, and it is an `async def`")
    if is_cpu and "<locals>" in inner.__qualname__:
        raise InvalidTaskError(
            name, "`cpu=True` needs a function at the top of its module, which other processes can import"
        )
    if is_cpu:
        return TaskKind.PROCESS
    if is_generator and not inspect.iscoroutinefunction(function):
        return TaskKind.GENERATOR
    return TaskKind.COROUTINE if is_coroutine else TaskKind.THREAD


def _is_cpu(options: TaskOptions) -> bool:
    is_cpu = options.get("cpu", False)
    if not isinstance(is_cpu, bool):
        raise InvalidOptionError("cpu", is_cpu, "True or False")
    return is_cpu


def _policy_of(options: TaskOptions) -> RetryPolicy:
    backoff = options.get("backoff")
    if isinstance(backoff, bool) or not isinstance(backoff, Backoff | None):
        backoff = Backoff.fixed(to_ms("backoff", backoff))
    retry_on = options.get("retry_on")
    return RetryPolicy(
        max_attempts=options.get("max_attempts"),
        backoff=backoff,
        retry_on=None if retry_on is None else _types_of(retry_on),
        never_retry=_types_of(options.get("never_retry", ())),
        retry_strategy=options.get("decide"),
    )


def _types_of(types: type[BaseException] | tuple[type[BaseException], ...]) -> tuple[type[BaseException], ...]:
    return (types,) if isinstance(types, type) else types


def _lane_of(lane: str | None) -> str | None:
    return None if lane is None else check_lane(lane).decode()


def _ms_of(name: str, value: Duration | None) -> int | None:
    return None if value is None else to_ms(name, value, minimum=1)


def _result_ttl_ms(options: TaskOptions, kind: TaskKind, function: Callable[..., Any]) -> int | None:
    if "result_ttl" in options:
        return _ms_of("result_ttl", options["result_ttl"])
    return None if kind is TaskKind.GENERATOR or returns_none(function) else DEFAULT_RESULT_TTL_MS
