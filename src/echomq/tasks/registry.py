"""The tasks of one program by name, and what a payload asks for among them.

What a payload asks for: a task and its arguments, checked, and what the caller said about this one job.
"""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from echomq.errors import InvalidTaskError, UnknownTaskError
from echomq.tasks.definition import TaskDefinition
from echomq.tasks.serialization.arguments import ArgumentCodec, Arguments
from echomq.tasks.serialization.envelope import Envelope, decode_envelope
from echomq.tasks.signature import InjectedParameter
from echomq.tasks.task import Task

__all__ = ["TaskRegistry", "TaskRequest"]


class TaskRequest(msgspec.Struct, frozen=True):
    """A job that can be run: `definition.function` with what `call` returns."""

    definition: TaskDefinition
    envelope: Envelope
    codec: ArgumentCodec
    arguments: Arguments

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """What the function wants besides its arguments."""
        return self.codec.injected

    @property
    def timeout_ms(self) -> int | None:
        """How long the attempt may take: the caller's limit, or the task's; None: without end."""
        own = self.envelope.timeout_ms
        return self.definition.timeout_ms if own is None else own

    @property
    def headers(self) -> Mapping[str, str]:
        """The caller's headers."""
        return self.envelope.headers or {}

    def is_expired(self, server_ms: int) -> bool:
        """Say whether it may not begin any more at this instant of the server's clock."""
        return self.envelope.expires_at is not None and server_ms >= self.envelope.expires_at

    def to_call_args(self, injected: Mapping[str, object]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return arguments by position and by name to call the function with.

        `injected` has a value for each of `self.injected`, by its name.
        """
        return self.codec.to_call_args(self.arguments, injected)


class TaskRegistry:
    """Tasks by name. Fill it before a worker reads from it."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[str, Task[..., Any]] = {}

    def __iter__(self) -> Iterator[Task[..., Any]]:
        return iter(self._tasks.values())

    def __len__(self) -> int:
        return len(self._tasks)

    def add(self, task: Task[..., Any]) -> None:
        """Add a task. Raises `InvalidTaskError` when another one has its name."""
        other = self._tasks.get(task.name)
        if other is not None:
            raise InvalidTaskError(task.name, _twice(other, task))
        self._tasks[task.name] = task

    def get(self, name: str) -> Task[..., Any]:
        """Return a task by its name. Raises `UnknownTaskError`."""
        task = self._tasks.get(name)
        if task is None:
            raise UnknownTaskError(name, "is not known here: its module is not imported, or another program has it")
        return task

    @property
    def queues(self) -> frozenset[str]:
        """The queues that its tasks' jobs wait in."""
        return frozenset(task.definition.queue for task in self)

    def check(self) -> None:
        """Raise `InvalidTaskError` for a task whose hints cannot be read even now, when all modules are imported."""
        for task in self:
            task.definition.schema.arguments(task.definition.encoding)

    def decode(self, payload: bytes | None) -> TaskRequest:
        """Return what a payload asks for, checked to its last argument.

        Raises `DecodeError` for bytes that fit no task, which repeating cannot help; `UnknownTaskError` for a task, or a version
        of it, that another worker may have; and `InvalidTaskError` for a task that cannot be used at all.
        """
        envelope, encoding = decode_envelope(payload)
        definition = self.get(envelope.task).definition
        coder = definition.schema.arguments(encoding)
        arguments = envelope.arguments(encoding)
        if envelope.v != definition.version:
            plain = {} if envelope.v > definition.version else coder.decode_untyped(arguments)
            arguments = coder.encode_untyped(definition.upgrades.apply(plain, envelope.v))
        return TaskRequest(definition, envelope, coder, coder.decode(arguments))


def _twice(one: Task[..., Any], other: Task[..., Any]) -> str:
    places = one.definition.location, other.definition.location
    if places[0] == places[1]:
        modules = f"{one.__module__} and {other.__module__}"
        return f"it is declared twice at {places[0]}, whose module was imported twice, as {modules}: import it once"
    return f"it is declared at {places[0]} and at {places[1]}: give one of them another name with `name=`"
