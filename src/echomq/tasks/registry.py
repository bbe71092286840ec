"""Look up an application's tasks by name, and decode job payloads into calls."""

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
    """A decoded payload: the task to run, its validated arguments and the per-job options."""

    definition: TaskDefinition
    envelope: Envelope
    codec: ArgumentCodec
    arguments: Arguments

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """The parameters that the worker must supply."""
        return self.codec.injected

    @property
    def timeout_ms(self) -> int | None:
        """The job's timeout, falling back to the task's. None means no limit."""
        override = self.envelope.timeout_ms
        return self.definition.timeout_ms if override is None else override

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that the job was enqueued with."""
        return self.envelope.headers or {}

    def to_call_args(self, injected: Mapping[str, object]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for the function, given the value of each injected parameter by name."""
        return self.codec.to_call_args(self.arguments, injected)


class TaskRegistry:
    """The tasks of an application. Register all tasks before starting a worker."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: dict[str, Task[..., Any]] = {}

    def __iter__(self) -> Iterator[Task[..., Any]]:
        return iter(self._tasks.values())

    def __len__(self) -> int:
        return len(self._tasks)

    @property
    def queues(self) -> frozenset[str]:
        """The queues used by the registered tasks."""
        return frozenset(task.definition.queue for task in self)

    def add(self, task: Task[..., Any]) -> None:
        """Register a task. Raises `InvalidTaskError` if the name is taken."""
        existing = self._tasks.get(task.name)
        if existing is not None:
            raise InvalidTaskError(task.name, _describe_duplicate(existing, task))
        self._tasks[task.name] = task

    def get(self, name: str) -> Task[..., Any]:
        """Return the task with this name, or raise `UnknownTaskError`."""
        task = self._tasks.get(name)
        if task is None:
            raise UnknownTaskError(name, "is not registered; check that its module is imported")
        return task

    def check(self) -> None:
        """Resolve all forward references, or raise `InvalidTaskError`. Call this once all modules are imported."""
        for task in self:
            task.definition.schema.arguments(task.definition.encoding)

    def decode(self, payload: bytes | None) -> TaskRequest:
        """Decode and validate a payload, upgrading it if it has an older version.

        Raises:
            DecodeError: The payload is invalid. Retrying cannot help.
            UnknownTaskError: The task or version is not registered here. Another worker may have it.
            InvalidTaskError: The task's annotations cannot be resolved.
        """
        envelope, encoding = decode_envelope(payload)
        definition = self.get(envelope.task).definition
        codec = definition.schema.arguments(encoding)
        arguments = envelope.arguments(encoding)
        if envelope.v != definition.version:
            # The arguments of a newer version may not decode here, but that must not dead-letter the job.
            untyped = {} if envelope.v > definition.version else codec.decode_untyped(arguments)
            arguments = codec.encode_untyped(definition.upgrades.apply(untyped, envelope.v))
        return TaskRequest(definition, envelope, codec, codec.decode(arguments))


def _describe_duplicate(existing: Task[..., Any], new: Task[..., Any]) -> str:
    first, second = existing.definition.location, new.definition.location
    if first == second and existing.__module__ == new.__module__:
        return f"the function at {first} is already registered. To register it again, pass a different `name=`."
    if first == second:
        modules = f"{existing.__module__} and {new.__module__}"
        return f"the module at {first} was imported twice, as {modules}. Import it under one name."
    return f"defined at both {first} and {second}. Rename one of them with `name=`."
