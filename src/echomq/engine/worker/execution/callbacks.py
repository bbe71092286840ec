"""Keeps the application's code off the event loop while a job is decoded, and while its outcome is worked out.

The worker's event loop claims and acknowledges jobs, so slow code must not run on it. A *callback* is application code
that runs as a side effect of decoding arguments, encoding a result or handling an error: a validator, a `decode`
function, a retry strategy or an exception's `__str__`.

The functions here inspect the classes involved, without calling them, and tell whether there may be a callback. Only
then does the worker move the step to a thread, which costs more than a short job does. For example, a dataclass
argument is decoded on the event loop, unless the class has a `__post_init__`. When in doubt, the answer is yes.

Where the application's other code runs:

- A task's dependencies, `around` hooks, steps and enqueue hooks run where the task does. For an `async def` task that
  is the event loop, even if the hook is sync.
- A `def` task encodes its result, and calls `retry_strategy`, in its own thread or task process. Async and batch tasks
  use a callback thread for that, which is neither timed nor interrupted.
- Outcome hooks run in the job's task process if it has one, and otherwise in a hook thread, or on an event loop if
  they are `async def`. The enqueue hooks of a schedule's job run in a hook thread.
- The outbox's connection and its `on_discard` calls use the relay's thread. Log handlers and the redaction of logged
  failures use a log thread. The credentials callback gets a new thread for each call.
- Lanes, unique keys and encryption keys are values, so a worker calls no function for them.

Decoding cannot be interrupted. If its job times out or is stopped, the job ends at once and the pool may start an extra
thread. If the code has still not returned after `cancel_timeout`, the worker has its process replaced. `after_hooks`
follows each call in a callback thread or a hook thread, which lets Django close its connections.

A shutdown callback must not block, because it may run in a signal handler. Neither must the `__str__` of an exception
that is formatted on the event loop: one passed to `ctx.record_retry`, or one that an import raises in a task process.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cached_property, lru_cache
from types import FunctionType
from typing import Any, Final, get_origin

from msgspec import NODEFAULT, Raw
from msgspec.inspect import CustomType, type_info

from echomq._failures.remote import ExceptionInfo
from echomq._utils.introspection import find_loaded_class
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.retry import DeadLetter, Suspend
from echomq.serialization.codecs import SCALAR_TYPES
from echomq.serialization.hints import OneOf, adapt_hint, walk_types
from echomq.serialization.models import is_pydantic_model
from echomq.serialization.roundtrip import field_names
from echomq.serialization.tags import BUILT_IN_CLASSES, TypeRegistry, find_tag, has_structure

_CODEC_METHODS: Final = ("__post_init__", "__attrs_post_init__", "__setattr__", "__eq__", "__hash__", "_missing_")
_MODEL_METHODS: Final = ("__init__", "model_post_init", "model_dump", "model_validate", "model_validate_json")
_TEXT_METHODS: Final = ("__str__", "__repr__", "__getattr__")
_COLLECTIONS: Final = (list, tuple, set, frozenset)
_PLAIN_FACTORIES: Final = (NODEFAULT, dict, *_COLLECTIONS)
_MAX_PARTS: Final = 1_000
"""A value with more containers and objects than this is assumed to have callbacks. A thread adds little to its cost."""


class TaskCallbacks:
    """Tells whether converting the arguments or the result of one task may run the application's code."""

    def __init__(self, definition: TaskDefinition) -> None:
        self._definition = definition
        self._types = definition.schema.types

    @cached_property
    def _in_parameters(self) -> bool:
        signature, limit = self._definition.schema.signature, self._definition.limit
        # A task's limit can depend on an attribute of an argument, as in `key="order.id"` or `cost="order.size"`.
        # The worker reads that attribute, which may be a property. A path such as `("order", "id")` starts with the
        # parameter's name, and the rest are attributes.
        paths = () if limit is None else (*limit.paths, (limit.cost or "").split("."))
        names = (*_CODEC_METHODS, *(name for path in paths for name in path[1:]))
        # The worker also reads the text of each argument that is marked `Secret`.
        if signature.secret_names:
            names += (*_TEXT_METHODS, "get_secret_value")
        return any(_hint_has_callbacks(each.hint, self._types, names) for each in signature.parameters)

    @cached_property
    def _in_return_type(self) -> bool:
        return _hint_has_callbacks(self._definition.schema.signature.returns, self._types, _CODEC_METHODS)

    def in_arguments(self, version: int, encoded: bytes | Raw) -> bool:
        """Return whether stored arguments need an upgrade, have a validator or may contain a registered type."""
        if self._in_parameters or version < self._definition.version:
            return True
        if not (self._types.by_name and find_tag(encoded)):
            return False
        # A value of a registered type is stored with a tag that has the type's name, so search for the names.
        data = bytes(encoded)
        return any(name.encode() in data for name in self._types.by_name)

    def in_result(self, value: object) -> bool:
        """Return whether encoding a return value, and decoding it again to check it, may run a callback."""
        return self._in_return_type or (
            type(value) not in SCALAR_TYPES and _contains_callbacks(value, self._split_result)
        )

    def _split_result(self, value: Any) -> Iterable[object] | None:
        """Return the values of an object's fields, or None if encoding the object may itself run a callback."""
        cls = type(value)
        # Only enums and classes with declared fields, such as dataclasses, have a structure that can be inspected.
        if not has_structure(cls) or _class_has_callbacks(cls, self._types, _CODEC_METHODS):
            return None
        return value if isinstance(value, tuple) else [getattr(value, name, None) for name in field_names(value) or ()]


def error_has_callbacks(error: BaseException | ExceptionInfo | None) -> bool:
    """Return whether formatting an exception, with its arguments, causes and members, may run a callback."""
    return _contains_callbacks(error, _split_error)


def _split_error(error: Any) -> Iterable[object] | None:
    """Return the values that formatting an exception also formats, or None if the exception has a callback itself."""
    cls: type = type(error)
    if cls is ExceptionInfo:  # This describes an exception that was raised in a task process.
        # `classes` is the exception's MRO as pairs of module and name, so the first pair names its own class.
        original = find_loaded_class(*error.classes[0])
        return None if original and _defines(original, _TEXT_METHODS) else (error.cause, *error.members)
    if _defines(cls, _TEXT_METHODS) or not issubclass(cls, BaseException):
        return None
    return (*error.args, error.__cause__, error.__context__, error.error if cls in (Suspend, DeadLetter) else None)


def _contains_callbacks(value: object, split: Callable[[Any], Iterable[object] | None]) -> bool:
    """Search nested data. `split` returns the parts of an object that is not built in, or None if it has a callback."""
    level: list[Any] = [value]
    remaining = _MAX_PARTS
    try:
        while (remaining := remaining - len(level)) >= 0:
            parts: list[object] = []
            for item in level:
                if (cls := type(item)) is dict:
                    parts += item
                    parts += item.values()
                elif cls in _COLLECTIONS:
                    parts += item
                elif cls not in BUILT_IN_CLASSES:
                    if (fields := split(item)) is None:
                        return True
                    parts += fields
            if SCALAR_TYPES.issuperset(map(type, parts)):
                return False
            level = [part for part in parts if type(part) not in SCALAR_TYPES]
    except BaseException:  # Only the application's code can have raised.
        return True
    return True


def _hint_has_callbacks(hint: object, types: TypeRegistry, names: tuple[str, ...]) -> bool:
    try:
        return any(_check_hint(adapt_hint(hint, types), types, names))
    except Exception:  # msgspec rejects a class that only its registered `decode` function can read.
        return True


def _check_hint(hint: object, types: TypeRegistry, names: tuple[str, ...]) -> Iterator[bool]:
    """Yield True for each class within a type annotation that may have a callback. `names` are the methods to check."""
    for part in walk_types(type_info(hint)):
        cls: Any = getattr(part, "cls", object)
        if isinstance(cls, OneOf):
            for member in cls.members:
                yield from _check_hint(member, types, names)
        elif cls not in BUILT_IN_CLASSES:
            is_opaque = isinstance(part, CustomType) and not is_pydantic_model(cls)
            yield is_opaque or _class_has_callbacks(get_origin(cls) or cls, types, names)
            yield any(field.default_factory not in _PLAIN_FACTORIES for field in getattr(part, "fields", ()))


def _class_has_callbacks(cls: type, types: TypeRegistry, names: tuple[str, ...]) -> bool:
    has_validators = _model_has_callbacks(cls, names) if is_pydantic_model(cls) else hasattr(cls, "__attrs_attrs__")
    return has_validators or types.find(cls) is not None or _defines(cls, names)


@lru_cache(maxsize=1024)
def _model_has_callbacks(cls: Any, names: tuple[str, ...]) -> bool:
    """Search a pydantic model's schema, which has each validator, serializer and default factory as a function."""

    def search(node: object) -> bool:
        if isinstance(node, dict):
            is_schema = isinstance(node.get("type"), str)  # Its metadata is only for generating a JSON schema.
            return any(search(value) for key, value in node.items() if not (is_schema and key == "metadata"))
        if isinstance(node, type):
            return _defines(node, (*names, *_MODEL_METHODS))
        return any(map(search, node)) if isinstance(node, list | tuple) else callable(node)

    return not cls.__pydantic_complete__ or search(cls.__pydantic_core_schema__)


@lru_cache(maxsize=1024)
def _defines(cls: type, names: tuple[str, ...]) -> bool:
    """Return whether one of these attributes is a property, or a method that the application may have written."""
    for name in names:
        attribute = inspect.getattr_static(cls, name, None)
        function = getattr(attribute, "__func__", attribute)
        if isinstance(attribute, property | cached_property) or (
            isinstance(function, FunctionType)
            # Generated methods, such as a dataclass's `__eq__`, have this file name.
            and function.__code__.co_filename != "<string>"
            and (function.__module__ or "").partition(".")[0] not in ("echomq", "pydantic", Enum.__module__)
        ):
            return True
    return False
