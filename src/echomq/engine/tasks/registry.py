"""Import an application's tasks, look them up by name, and decode job payloads into calls.

For each job, the worker calls `TaskRegistry.decode`, which finds the task by the name in the envelope and validates the
arguments.

`TaskRegistry` has no methods to add tasks. Those are in its subclass in `features/task_api/registry.py`.
"""

import importlib
import pkgutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from echomq._utils.declaration import Declaration
from echomq.engine.tasks.arguments import ArgumentCodec, Arguments
from echomq.engine.tasks.context import DependencyOverrides
from echomq.engine.tasks.definition import TaskDefaults, TaskDefinition, check_defaults
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.options.naming import check_task_name, script_module_name
from echomq.errors import InvalidOptionError, UnknownTaskError
from echomq.serialization.codecs import Encoding
from echomq.serialization.encryption import NO_KEYS, Keyring
from echomq.serialization.envelope import NO_TIMEOUT_MS, Envelope, OpenedPayload, decode_envelope
from echomq.serialization.tags import TypeRegistry

# Modules and packages that discovery never imports, because they import test libraries or run a program.
_SKIPPED: Final = frozenset({"tests", "test", "conftest", "migrations", "__main__"})


ArgumentsCheck = Callable[[str, int, bytes | msgspec.Raw, int | None], None]
"""A callback that `TaskRegistry.decode` calls before it decodes arguments in a way that may run application code.

It gets the task name, the version, the stored arguments and the timeout. It can raise to prevent the decoding, which
the worker does in order to move that work from its event loop to a thread.
"""

UNDECODED: Final = Arguments()
"""The arguments of a request of which only the envelope has been decoded."""


class TaskRequest(msgspec.Struct, frozen=True):
    """A decoded payload: the task to run, its validated arguments and the per-job options. Internal."""

    definition: TaskDefinition
    envelope: Envelope
    encoding: Encoding
    codec: ArgumentCodec
    arguments: Arguments
    timeout_ms: int | None
    """The job's timeout, falling back to the task's. None means no limit."""
    max_attempts: int | None
    """The job's attempt limit, falling back to the task's. None means the worker's."""

    @property
    def grace_ms(self) -> int | None:
        """The time from the timeout to the hard timeout, or None if neither the job nor the task sets it."""
        return self.definition.grace_ms if self.envelope.grace_ms is None else self.envelope.grace_ms

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that the job was enqueued with."""
        return self.envelope.headers or {}

    def to_call_args(self, injected: Mapping[str, object]) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for the function, given the value of each injected parameter by name."""
        return self.codec.to_call_args(self.arguments, injected)


class RegisteredTask(Protocol):
    """What the engine and the features know of a `Task`. Internal."""

    definition: TaskDefinition

    @property
    def name(self) -> str:
        """The name that identifies the task in job payloads."""
        ...

    def handle(self, job_id: str, *, queue: str | None = None) -> JobHandle[Any]:
        """Return a handle for an existing job."""
        ...


Task_co = TypeVar("Task_co", bound=RegisteredTask, covariant=True, default=RegisteredTask)


class TaskRegistry(Generic[Task_co]):
    """The tasks of an application. Register all tasks before starting a worker.

    Attributes:
        defaults: The options of tasks that do not set their own.
        dependency_overrides: The replacements for providers, which workers read when they start.
        types: The classes that were registered with `EchoMQ.register_type`.
    """

    __slots__ = ("_by_name", "_get_keyring", "_packages", "_tasks", "defaults", "dependency_overrides", "types")

    def __init__(
        self, defaults: TaskDefaults | None = None, get_keyring: Callable[[], Keyring] = lambda: NO_KEYS
    ) -> None:
        self._get_keyring = get_keyring
        self.defaults = check_defaults({} if defaults is None else defaults)
        self.dependency_overrides: DependencyOverrides = {}
        self.types = TypeRegistry()
        self._tasks: dict[Task_co, Declaration] = {}
        self._by_name: dict[str, Task_co] = {}  # Includes aliases.
        # The pairs of arguments for `import_task_modules` that `load` has yet to import.
        self._packages: list[tuple[str, str | None]] = []

    @property
    def keyring(self) -> Keyring:
        """The application's encryption keys. Once they are read, its settings can no longer change. Internal."""
        return self._get_keyring()

    def __iter__(self) -> Iterator[Task_co]:
        return iter(tuple(self._tasks))

    def __len__(self) -> int:
        return len(self._tasks)

    @property
    def names(self) -> frozenset[str]:
        """The names and aliases of the registered tasks."""
        return frozenset(self._by_name)

    def find(self, name: str) -> Task_co | None:
        """Return the task with this name or alias, or None."""
        return self._by_name.get(check_task_name(name))

    def get(self, name: str) -> Task_co:
        """Return the task with this name or alias, or raise `UnknownTaskError`."""
        task = self._by_name.get(name)
        if task is not None:
            return task
        reason = "is not registered; check that its module is imported"
        # If a task has the same function name in another module, it has probably been moved. Suggest an alias.
        function = name.rpartition(".")[2]
        if moved := [task.name for task in self if task.name.rpartition(".")[2] == function]:
            reason += f", or add the name to the `aliases` of {' or '.join(moved[:3])}"
        raise UnknownTaskError(name, reason)

    def load(self) -> None:
        """Import the task modules of the packages passed to `EchoMQ.discover`. Import errors propagate."""
        while self._packages:
            entry = self._packages[0]
            import_task_modules(*entry)
            self._packages = [other for other in self._packages if other != entry]

    def decode(
        self,
        payload: bytes | None,
        check: ArgumentsCheck | None = None,
        opened: OpenedPayload | None = None,
        skips_arguments: Callable[[TaskDefinition, Envelope], bool] | None = None,
    ) -> TaskRequest:
        """Decode and validate a payload, upgrading it if it has an older version.

        Args:
            payload: The job's payload.
            check: See `ArgumentsCheck`.
            opened: The payload's envelope, if the caller has already decoded it.
            skips_arguments: Returns whether to leave the arguments `UNDECODED`.

        Raises:
            DecodeError: The payload is invalid. Retrying cannot help.
            SignatureMismatchError: The arguments do not fit this release of the task. Another worker may accept them.
            UnknownTaskError: The task or version is not registered here. Another worker may have it.
            InvalidTaskError: The task's annotations cannot be resolved.
        """
        envelope, encoding = opened or decode_envelope(payload)
        definition = self.get(envelope.task).definition
        codec = definition.schema.codec if encoding == definition.encoding else definition.schema.arguments(encoding)
        timeout_ms = None if envelope.timeout_ms == NO_TIMEOUT_MS else envelope.timeout_ms or definition.timeout_ms
        max_attempts = envelope.max_attempts or definition.policy.max_attempts
        if skips_arguments is not None and skips_arguments(definition, envelope):
            return TaskRequest(definition, envelope, encoding, codec, UNDECODED, timeout_ms, max_attempts)
        arguments = envelope.arguments(encoding)
        # Application code can run in the constructor of a class, in a registered codec or in an upgrade.
        if check is not None and (codec.has_classes or self.types.by_name or envelope.v != definition.version):
            check(definition.name, envelope.v, arguments, timeout_ms)
        if envelope.v != definition.version:
            # For a newer version, `apply` raises `UnknownTaskError`, which leaves the job to another worker. Do not
            # decode its arguments first, because a `DecodeError` would dead-letter the job instead.
            untyped = {} if envelope.v > definition.version else codec.decode_untyped(arguments)
            arguments = codec.encode_untyped(definition.upgrades.apply(untyped, envelope.v))
        result_keys = ((envelope.workflow and envelope.workflow.inputs) or ()) if envelope.untyped else None
        if envelope.used_fields and envelope.v == definition.version:  # An upgrade has seen every field.
            decoded = codec.decode_used(arguments, envelope.used_fields, result_keys)
        elif result_keys is not None:
            decoded = codec.decode_input(arguments, result_keys)
        else:
            decoded = codec.decode(arguments)
        return TaskRequest(definition, envelope, encoding, codec, decoded, timeout_ms, max_attempts)


def check_import_path(option: str, value: str) -> str:
    """Return a valid dotted module name, or raise `InvalidOptionError`."""
    if not isinstance(value, str) or not all(part.isidentifier() for part in value.split(".")):
        raise InvalidOptionError(option, value, "an import path such as 'shop.orders'")
    return value


def import_task_modules(package: str, module: str | None) -> None:
    """Import `package` and its submodules that are named `module` or are inside a package of that name.

    None imports every submodule. Exceptions raised by the imports propagate.
    """
    script = script_module_name(vars(sys.modules["__main__"]))
    if package == script:
        return
    path = getattr(importlib.import_module(package), "__path__", ())
    for name in _walk(package, path):
        # The running script has already registered its tasks.
        if name != script and (module is None or module in name.split(".")):
            importlib.import_module(name)


def _walk(package: str, path: Iterable[str]) -> Iterator[str]:
    """Yield the submodules at any depth. Unlike `pkgutil.walk_packages`, this does not import them."""
    for finder, child, is_package in pkgutil.iter_modules(path):
        if child in _SKIPPED or child.startswith("test_") or not child.isidentifier():
            continue
        name = f"{package}.{child}"
        yield name
        if is_package and (spec := finder.find_spec(name, None)) is not None:
            yield from _walk(name, spec.submodule_search_locations or ())
