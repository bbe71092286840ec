"""Register the tasks of an application, and reject those that conflict.

`@app.task` calls `add` when a task's module is imported. Two tasks must not share a name or an alias. However, a
notebook cell or a reloaded module may define the same task again, and the new task then replaces the old one. A
`Declaration` records which run of which module has defined a task, which tells these two cases apart.

The registry also caches *references*: the definitions of tasks that this process enqueues by name alone, with
`EchoMQ.task_by_name`.
"""

import sys
from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from typing import Any

from echomq._redaction import ALL_ARGUMENTS
from echomq._utils.declaration import Declaration
from echomq._utils.validation import check_number
from echomq.engine.tasks.definition import TaskDefaults, TaskDefinition, define_reference
from echomq.engine.tasks.options.naming import check_task_name
from echomq.engine.tasks.registry import TaskRegistry, import_task_modules
from echomq.errors import InvalidTaskError, ValidationError
from echomq.features.task_api.task import Task
from echomq.protocol.keys import check_queue
from echomq.serialization.encryption import NO_KEYS, Keyring


class MutableTaskRegistry(TaskRegistry[Task[..., Any]]):
    """Adds registration to `TaskRegistry`, the read-only view that users and the engine get.

    Attributes:
        on_replace: Called when a task is redefined, with the old task's declaration, the old task and the new task. The
            application uses it to update the task's schedules.
        possibly_unused: The names of tasks that may never get a job, so workers start no task processes for them in
            advance. For example, a Django task is also registered for the backends that it was not declared for, in
            case a caller selects one with `using(backend=...)`.
    """

    __slots__ = ("_modules", "_queues", "_references", "on_replace", "possibly_unused")

    def __init__(
        self, defaults: TaskDefaults | None = None, get_keyring: Callable[[], Keyring] = lambda: NO_KEYS
    ) -> None:
        super().__init__(defaults, get_keyring)
        self.on_replace: Callable[[Declaration, Task[..., Any], Task[..., Any]], None] = lambda *_: None
        self.possibly_unused: set[str] = set()
        self._modules: dict[str, str] = {}  # The name under which each file was imported.
        self._references: dict[tuple[str, str, int], TaskDefinition] = {}
        self._queues: set[str] = set()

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
        self._check_unique_name(task, replaced)
        self._tasks[task] = declaration
        self._by_name.update(dict.fromkeys(task.definition.names, task))
        # Remove the replaced tasks, including any aliases that the new task no longer has.
        for old in replaced:
            self._by_name = {name: other for name, other in self._by_name.items() if other is not old}
            self.on_replace(self._tasks.pop(old), old, task)

    @property
    def queues(self) -> frozenset[str]:
        """The default queues of the registered tasks, and those passed to `add_queue`."""
        return frozenset(task.definition.queue for task in self) | self._queues

    @property
    def used_queues(self) -> frozenset[str]:
        """`queues`, and the other queues that this process has routed a registered task to."""
        definitions = [task.definition for task in self]
        definitions += [reference for reference in list(self._references.values()) if reference.name in self._by_name]
        routed = [definition.by_queue for definition in definitions if definition.by_queue]
        return frozenset([definition.queue for definition in definitions]).union(*routed)

    def reference(self, name: str, *, queue: str, version: int) -> TaskDefinition:
        """Return the definition for `EchoMQ.task_by_name`. Cached, because its codecs are slow to build."""
        key = (check_task_name(name), check_queue(queue), check_number("version", version, minimum=1))
        if key not in self._references:
            reference = define_reference(name, queue=queue, version=version, types=self.types, defaults=self.defaults)
            reference = replace(reference, get_keyring=self._get_keyring, find_secret_paths=self.find_secret_paths)
            self._references.setdefault(key, reference)
        return self._references[key]

    def find_secret_paths(self, name: str) -> tuple[str, ...]:
        """Return which stored arguments of a task are `Secret`. If its annotations are invalid, all count as secret."""
        try:
            return () if (task := self._by_name.get(name)) is None else task.definition.secret_paths
        except InvalidTaskError:
            return (ALL_ARGUMENTS,)

    def owns(self, definition: TaskDefinition) -> bool:
        """Return whether the definition is that of a registered task or of a reference, on any queue."""
        known = [*(task.definition for task in self), *self._references.values()]
        return any(map(definition.is_same_task, known))

    def add_queue(self, queue: str) -> None:
        """Have workers consume a queue by default although no task declares it."""
        self._queues.add(check_queue(queue))

    def add_package(self, package: str, module: str | None) -> None:
        """Record a package for `load` to search. See `EchoMQ.discover`."""
        self._packages.append((package, module))

    def check(self) -> None:
        """Import the discovered modules and resolve all forward references, or raise `InvalidTaskError`.

        The error's attributes describe the first problem, and its message has a line for each further problem.
        """
        self.load()
        errors: list[InvalidTaskError] = []
        for task in self:
            try:
                task.definition.schema.arguments(task.definition.encoding)
            except InvalidTaskError as error:
                errors += list(task.definition.schema.find_errors()) or [error]
        if errors:
            errors[0].args = ("\n".join(map(str, errors)),)
            raise errors[0]

    def find_errors(self) -> Iterator[ValidationError]:
        """Like `check`, but yield every error. An invalid decorator still ends the import of its package."""
        for package, module in self._packages:
            try:
                import_task_modules(package, module)
            except ValidationError as error:
                yield ValidationError(f"Cannot import {package}: {error}")
        for task in self:
            yield from task.definition.schema.find_errors()

    def _check_shared_limit(self, task: Task[..., Any], replaced: Container[Task[..., Any]]) -> None:
        """Reject a task whose limit has the name of another task's limit, but other settings or another queue."""
        if (limit := task.definition.limit) is None:
            return
        for other in self:
            theirs = None if other in replaced else other.definition.limit
            if theirs is None or (theirs.name or other.name) != (limit.name or task.name):
                continue
            shared = f"its limit has the same name as that of {other.name}"
            # Compare the quotas first. A `Limit` must have both `cost` and `cost_quota` or neither, so `replace` would
            # raise an unrelated error if only one of the two limits had a cost.
            if (
                theirs.quotas != limit.quotas
                or replace(theirs, key=limit.key, cost=limit.cost, name=limit.name) != limit
            ):
                raise InvalidTaskError(task.name, f"{shared}, so the two may only differ in `key` and `cost`")
            if other.definition.queue != task.definition.queue:
                raise InvalidTaskError(task.name, f"{shared}. Put the two on one queue, or use separate names.")

    def _check_unique_name(self, task: Task[..., Any], replaced: Container[Task[..., Any]]) -> None:
        """Reject a unique task whose jobs would be dropped as duplicates of another task's jobs."""
        if (unique := task.definition.unique) is None:
            return
        for other in self:
            theirs = None if other in replaced else other.definition.unique
            if theirs is not None and (theirs.name or other.name) == (unique.name or task.name):
                reason = f"its `unique` has the same name as that of {other.name}. Use separate names."
                raise InvalidTaskError(task.name, reason)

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
