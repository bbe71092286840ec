"""What the tests of tasks share: a sender that sends nothing, and tasks made on the spot."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from echomq.protocol.ids import JobId
from echomq.tasks import JobHandle, Message, ResolvedOptions, Task, TaskDecorator, TaskDefinition, TaskRegistry

__all__ = ["JOB_ID", "FakeApp", "FakeBackend", "make_app", "round_trip"]

R = TypeVar("R")
JOB_ID = JobId.from_snowflake(7)


@dataclass
class FakeBackend:
    """Keeps what it is given to send."""

    sent: list[Message[Any]] = field(default_factory=list)

    async def send(self, message: Message[R]) -> JobHandle[R]:
        return self.send_sync(message)

    async def send_many(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        return self.send_many_sync(messages)

    async def enqueue_uniform(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        return self.enqueue_uniform_sync(definition, arguments, how)

    def send_sync(self, message: Message[R]) -> JobHandle[R]:
        self.sent.append(message)
        return JobHandle(JOB_ID, message.definition)

    def send_many_sync(self, messages: Sequence[Message[R]]) -> list[JobHandle[R]]:
        return [self.send_sync(message) for message in messages]

    def enqueue_uniform_sync(
        self, definition: TaskDefinition, arguments: Sequence[bytes], how: ResolvedOptions
    ) -> list[JobHandle[Any]]:
        return [self.send_sync(Message[Any](definition, each, how)) for each in arguments]

    def handle(self, definition: TaskDefinition, job: JobId) -> JobHandle[Any]:
        return JobHandle(job, definition, False)


@dataclass
class FakeApp:
    """A decorator with what it works on."""

    backend: FakeBackend
    registry: TaskRegistry
    task: TaskDecorator


def make_app() -> FakeApp:
    """Return a decorator, and a registry without tasks."""
    sender, registry = FakeBackend(), TaskRegistry()
    return FakeApp(sender, registry, TaskDecorator(registry, sender))


def round_trip(task: Task[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Enqueue and run a task whose function returns what it was given, and return that."""
    registry = TaskRegistry()
    registry.add(task)
    request = registry.decode(task.message(*args, **kwargs).payload())
    function: Callable[..., Any] = request.definition.function
    by_position, by_name = request.to_call_args({each.name: each.dependency for each in request.injected})
    return function(*by_position, **by_name)
