"""Register the tasks of an application, and reject those that conflict."""

import sys
from collections.abc import Callable, Container
from dataclasses import replace
from typing import Any

from echomq._utils.declaration import Declaration
from echomq.engine.tasks.definition import TaskDefaults
from echomq.engine.tasks.registry import TaskRegistry
from echomq.errors import InvalidTaskError
from echomq.serialization.encryption import NO_KEYS, Keyring
from echomq.task_api.task import Task


class MutableTaskRegistry(TaskRegistry[Task[..., Any]]):
    """The registry to which the decorators add tasks. Internal.

    Attributes:
        on_replace: Called with the declaration of a task that was redefined, that task and its replacement.
    """

    __slots__ = ("_modules", "on_replace")

    def __init__(self, defaults: TaskDefaults | None = None, keyring: Keyring = NO_KEYS) -> None:
        super().__init__(defaults, keyring)
        self.on_replace: Callable[[Declaration, Task[..., Any], Task[..., Any]], None] = lambda *_: None
        self._modules: dict[str, str] = {}  # The name under which each file was imported.

    def add(self, task: Task[..., Any]) -> None:
        """Register a task, or replace it if its notebook cell or module runs again.

        Raises:
            InvalidTaskError: Its name or one of its aliases is taken.
        """
        self._check_imported_once(task)
        declaration = Declaration.of(task.definition.function)
        replaced = {self._by_name[name]: name for name in task.definition.names if name in self._by_name}
        for old, name in replaced.items():
            if not declaration.replaces(self._tasks[old]):
                raise InvalidTaskError(task.name, _describe_duplicate(name, old, task))
        self._check_shared_limit(task, replaced)
        self._tasks[task] = declaration
        self._by_name.update(dict.fromkeys(task.definition.names, task))
        for old in replaced:
            self._by_name = {name: other for name, other in self._by_name.items() if other is not old}
            self.on_replace(self._tasks.pop(old), old, task)

    def _check_shared_limit(self, task: Task[..., Any], replaced: Container[Task[..., Any]]) -> None:
        if (limit := task.definition.limit) is None:
            return
        for other in self:
            theirs = None if other in replaced else other.definition.limit
            if theirs is None or (theirs.name or other.name) != (limit.name or task.name):
                continue
            shared = f"its limit has the same name as that of {other.name}"
            if replace(theirs, key=limit.key, name=limit.name) != limit:
                raise InvalidTaskError(task.name, f"{shared}, so the two may only differ in `key`")
            if other.definition.queue != task.definition.queue:
                raise InvalidTaskError(task.name, f"{shared}. Put the two on one queue, or use separate names.")

    def _check_imported_once(self, task: Task[..., Any]) -> None:
        """Reject a second import of a file, which would duplicate its tasks and schedules under other names."""
        module = task.definition.function.__module__
        file = getattr(sys.modules.get(module), "__file__", None)
        if file is not None and (first := self._modules.setdefault(file, module)) != module:
            reason = f"{file} was imported twice, as {first} and {module}. Import it under one name."
            raise InvalidTaskError(task.name, reason)


def _describe_duplicate(name: str, existing: Task[..., Any], new: Task[..., Any]) -> str:
    first, second = existing.definition.location, new.definition.location
    if name != existing.name or name != new.name:
        return f"the name {name} is also used by task {existing.name} at {first}. Remove it from `aliases`."
    if first == second:
        return f"the function at {first} is already registered. To register it again, pass a different `name=`."
    return f"defined at both {first} and {second}. Rename one of them with `name=`."
