"""Split a task's parameters into those stored in the payload and those injected by the worker.

`TaskSchema` calls `inspect_signature` when a task is defined, and again on first use. For example, in
`def send(ctx: Context, user_id: int, db: Session = Depends(get_db))`, only `user_id` is stored with the job. The worker
injects `ctx` and `db`. A third kind of parameter is *supplied* by a decorator on the function, and is ignored here.

A batch task takes a list of items, but each of its jobs carries one value. Its signature is therefore rewritten to
describe a single job.
"""

import inspect
import types
import typing
from collections.abc import Callable, Sequence
from contextlib import suppress
from inspect import Parameter
from typing import Any, Final

from msgspec import Struct

from echomq._utils.introspection import LAZY_IMPORT, copy_function, get_signature
from echomq.engine.tasks.batch import ITEM_PARAMETER, BatchItem
from echomq.engine.tasks.context import Context, Dependency, Depends
from echomq.serialization.hints import (
    UnregisteredTypeError,
    UnresolvedHintError,
    UnsupportedHintError,
    check_hint,
    is_undefined,
    resolve_hints,
    walk_annotations,
)
from echomq.serialization.secrets import (
    NOT_A_PARAMETER,
    Secret,
    find_secret_parameters,
    has_secret,
    is_secret,
    stored_paths,
)
from echomq.serialization.tags import TypeRegistry

SUPPLIED_HINT: Final = "If a decorator supplies it, list it in `@app.task(supplied=[...])`."

# These work in annotations even if the task's module only imports them under `if TYPE_CHECKING`.
_FALLBACK_NAMES: Final = {"BatchItem": BatchItem, "Context": Context, "Depends": Depends, "Secret": Secret}
_GENERATOR_TYPES: Final = frozenset({"AsyncIterator", "AsyncGenerator", "AsyncIterable"})
_VARIADIC_KINDS: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class PayloadParameter(Struct, frozen=True):
    """A parameter whose value is stored in the payload. For `*args` and `**kwargs`, `hint` is the container type."""

    name: str
    hint: Any
    kind: Any  # inspect.Parameter.kind, whose type is private
    has_default: bool
    default: object = None

    @property
    def is_optional(self) -> bool:
        """Whether the payload may omit it."""
        return self.has_default or self.is_variadic

    @property
    def is_variadic(self) -> bool:
        """Whether it is `*args` or `**kwargs`."""
        return self.kind in _VARIADIC_KINDS


class InjectedParameter(Struct, frozen=True):
    """A parameter supplied by the worker. `dependency` is the `Context` class or a `Depends` marker."""

    name: str
    kind: Any
    dependency: type | Dependency


class TaskSignature(Struct, frozen=True):
    """The signature of a task's function.

    Attributes:
        all: Every parameter that a decorator does not supply, in declaration order.
        returns: The return type, or the yield type of an async generator.
        supplied: The names of the parameters that a decorator supplies.
        is_decorated: Whether the function is wrapped by a decorator.
        accepts_keywords: False if a decorator's wrapper only accepts the arguments by position.
        secret_names: The parameters that are declared secret.
        secret_paths: Where their values can be in the stored arguments.
    """

    all: tuple[PayloadParameter | InjectedParameter, ...]
    returns: Any
    supplied: tuple[str, ...] = ()
    is_decorated: bool = False
    accepts_keywords: bool = True
    secret_names: frozenset[str] = frozenset()
    secret_paths: tuple[str, ...] = ()

    @property
    def parameters(self) -> tuple[PayloadParameter, ...]:
        """The parameters stored in the payload."""
        return tuple(param for param in self.all if isinstance(param, PayloadParameter))

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """The parameters supplied by the worker."""
        return tuple(param for param in self.all if isinstance(param, InjectedParameter))


def inspect_signature(
    function: Callable[..., object],
    registry: TypeRegistry,
    *,
    supplied: Sequence[str] = (),
    stores_result: bool = True,
    is_declaring: bool = False,
    is_batch: bool = False,
) -> TaskSignature:
    """Inspect and validate the signature of a task's function.

    Args:
        function: The function, which may be decorated.
        registry: The application's registered types.
        supplied: The parameters that a decorator supplies, whose annotations are ignored.
        stores_result: If False, the return type does not have to be serializable.
        is_declaring: Raise for undefined names and lazy imports, instead of treating them as `Any` and loading them.
        is_batch: Return the signature of one job of a batch task, which takes an item's value and returns its result.

    Raises:
        UnresolvedHintError: An annotation refers to a name that is not defined, or not defined yet.
        UnsupportedHintError: A type cannot be serialized, or `Context` is not the first parameter.
    """
    declared = get_signature(function).parameters
    for name in supplied:
        if name not in declared:
            raise UnsupportedHintError(name, "is listed in `supplied`, but the function has no such parameter")
    remaining = [param for param in declared.values() if param.name not in supplied]
    # Treat `db: Session = Depends(f)` as `db: Annotated[Any, Depends(f)]`, so `Session` does not have to resolve.
    markers = {param.name: typing.Annotated[Any, param.default] for param in remaining if _is_marker(param.default)}
    names = [*(param.name for param in remaining if param.name not in markers), "return"]
    hints = _resolve_parameters(function, names, is_declaring=is_declaring) | markers
    if is_batch:
        remaining, hints = _unbatch(remaining, hints)
    is_decorated = hasattr(function, "__wrapped__")
    try:
        parameters = tuple(
            _classify(function, param, hints.get(param.name, Any), position, registry)
            for position, param in enumerate(remaining)
        )
    except UnregisteredTypeError as error:
        reason = f"{error} {SUPPLIED_HINT}" if is_decorated else str(error)
        raise UnregisteredTypeError(error.parameter, reason) from error.__cause__
    returns = hints.get("return", Any)
    if inspect.isasyncgenfunction(inspect.unwrap(function)):
        returns = _yield_type(returns)
    try:
        check_hint("return", returns, registry)
    except UnregisteredTypeError as error:
        if stores_result:
            raise UnregisteredTypeError("return", f"{error} To discard the result, set `result_ttl=None`.") from None
        returns = Any
    accepts_keywords = is_batch or _accepts_keywords(function, supplied)
    if stores_result and has_secret(returns):
        raise UnsupportedHintError("return", NOT_A_PARAMETER)
    stored = {param.name: param.kind for param in parameters if isinstance(param, PayloadParameter)}
    injected = [param.name for param in parameters if isinstance(param, InjectedParameter)]
    secret = find_secret_parameters(function, skipped=[*supplied, *injected])
    # A batch job stores its value under `ITEM_PARAMETER`, whatever the function calls its list.
    secret = frozenset([ITEM_PARAMETER]) if is_batch and secret else secret
    # An integration's function may wrap another call, as for a Celery task. Such a function knows where the secrets
    # of the wrapped call are stored, and reports that through its attribute `find_secret_paths`.
    # That may load the lazy imports of the wrapped function, so it waits for the first use.
    find_paths = None if is_declaring else getattr(function, "find_secret_paths", None)
    paths = stored_paths(stored.items(), secret) if find_paths is None else find_paths()
    return TaskSignature(parameters, returns, tuple(supplied), is_decorated, accepts_keywords, secret, paths)


def _resolve_parameters(function: Callable[..., object], names: list[str], *, is_declaring: bool) -> dict[str, object]:
    """Evaluate annotations. The type of an injected parameter is never needed, so its lazy imports are not loaded."""
    if is_declaring:
        hints = resolve_hints(function, names, may_import=False)
        for hint in hints.values() if LAZY_IMPORT else ():
            list(walk_annotations(hint, may_import=False))  # msgspec would load the lazy types of fields.
        return hints
    injected = {}
    for name in names if LAZY_IMPORT else ():
        with suppress(UnresolvedHintError, UnsupportedHintError):
            if _has_provider(hint := resolve_hints(function, [name], _FALLBACK_NAMES, may_import=False).get(name)):
                injected[name] = hint
    return injected | resolve_hints(function, [name for name in names if name not in injected], _FALLBACK_NAMES)


def _has_provider(hint: object) -> bool:
    marker = _find_dependency(hint)
    return isinstance(marker, Dependency) and not (is_undefined(marker.provider) or "ForwardRef(" in repr(marker))


def _restore_globals(dependency: type | Dependency, function: Callable[..., object]) -> type | Dependency:
    """Give a lambda its module back. In an annotation with an undefined name, it only gets a copy of the globals."""
    provider, namespace = getattr(dependency, "provider", None), getattr(inspect.unwrap(function), "__globals__", {})
    if type(provider) is not types.FunctionType or provider.__name__ != "<lambda>":
        return dependency
    # If even the partial evaluation of the annotations has failed, the copy is empty.
    is_copy = provider.__globals__ is not namespace and provider.__module__ in (None, namespace.get("__name__"))
    return Dependency(copy_function(provider, namespace)) if is_copy else dependency


def batch_returns_none(function: Callable[..., object]) -> bool:
    """Return whether the items of a batch task have no result. False if their annotation is missing or unresolved."""
    for name in get_signature(function).parameters:
        with suppress(UnresolvedHintError, UnsupportedHintError):
            item_types = _item_types(resolve_hints(function, [name], _FALLBACK_NAMES, may_import=False).get(name))
            if item_types is not None:
                return item_types[1] is types.NoneType
    return False


def _unbatch(parameters: list[Parameter], hints: dict[str, object]) -> tuple[list[Parameter], dict[str, object]]:
    """Replace the list of items with one value, and the return type with the type of an item's result."""
    dependencies = [_find_dependency(hints.get(param.name)) for param in parameters]
    # The list of items is the first parameter, or the second after a `Context`.
    position = 1 if dependencies and isinstance(dependencies[0], type) else 0
    example = "such as `items: list[BatchItem[int]]`"
    if len(parameters) <= position:
        raise UnsupportedHintError("items", f"is missing. A batch task takes a list of items, {example}.")
    items = parameters[position]
    item_types = _item_types(hints[items.name]) if items.name in hints else (Any, Any)
    if item_types is None or items.kind not in (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD):
        raise UnsupportedHintError(items.name, f"must be a positional parameter for the list of items, {example}.")
    for param, dependency in zip(parameters[position + 1 :], dependencies[position + 1 :], strict=True):
        if dependency is None:
            problem = "is not allowed, because a job of a batch task has one value. Enqueue a dataclass or a tuple."
            raise UnsupportedHintError(param.name, problem)
    if hints.get("return", Any) not in (Any, types.NoneType):
        raise UnsupportedHintError("return", "of a batch task must be None. Use `item.complete(result)` instead.")
    unbatched = list(parameters)
    unbatched[position] = Parameter(ITEM_PARAMETER, Parameter.POSITIONAL_OR_KEYWORD)
    return unbatched, {**hints, ITEM_PARAMETER: item_types[0], "return": item_types[1]}


def _item_types(hint: object) -> tuple[object, ...] | None:
    """Return `(T, R)` for `list[BatchItem[T, R]]`, or None for any other annotation."""
    arguments = typing.get_args(hint)
    if typing.get_origin(hint) not in (list, Sequence) or len(arguments) != 1:
        return None
    if arguments[0] is BatchItem:
        return Any, Any
    if typing.get_origin(arguments[0]) is not BatchItem:
        return None
    value_type, result_type = typing.get_args(arguments[0])
    return value_type, type(None) if result_type is None else result_type  # Python does not convert a default.


def _classify(
    function: Callable[..., object], param: Parameter, hint: object, position: int, registry: TypeRegistry
) -> PayloadParameter | InjectedParameter:
    dependency = _find_dependency(hint)
    if dependency is None:
        if any(map(_is_marker, getattr(hint, "__metadata__", ()))):
            raise UnsupportedHintError(param.name, "uses the `Depends` of another library. Import it from echomq.")
        has_default = param.default is not Parameter.empty
        field_hint = _field_hint(param, hint)
        check_hint(param.name, field_hint, registry)
        return PayloadParameter(param.name, field_hint, param.kind, has_default, param.default if has_default else None)
    if is_secret(hint):
        raise UnsupportedHintError(param.name, "is injected and never stored, so it cannot be a `Secret`")
    if param.kind in _VARIADIC_KINDS:
        raise UnsupportedHintError(param.name, "is variadic and cannot be injected")
    # Type checkers can only remove a leading positional parameter from the signature of enqueue().
    if not isinstance(dependency, Dependency) and (position > 0 or param.kind is Parameter.KEYWORD_ONLY):
        raise UnsupportedHintError(param.name, "is a Context and must be the first positional parameter")
    return InjectedParameter(param.name, param.kind, _restore_globals(dependency, function))


def _is_marker(value: object) -> bool:
    """Recognize the result of `Depends`, including FastAPI's."""
    return isinstance(value, Dependency) or type(value).__name__ == "Depends"


def _find_dependency(hint: object) -> type | Dependency | None:
    """Recognize `Context`, `Context | None` and `Annotated[T, Depends(...)]`."""
    arguments = typing.get_args(hint)
    if typing.get_origin(hint) is typing.Annotated:
        markers = [marker for marker in arguments[1:] if isinstance(marker, Dependency)]
        return markers[0] if markers else _find_dependency(arguments[0])
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        members = [member for member in arguments if member is not types.NoneType]
        return _find_dependency(members[0]) if len(members) == 1 else None
    return hint if isinstance(hint, type) and issubclass(hint, Context) else None


def _field_hint(param: Parameter, hint: object) -> object:
    """Return the type of the payload field that stores a parameter."""
    unpacked = typing.get_args(hint)[0] if typing.get_origin(hint) is typing.Unpack else None
    if param.kind is Parameter.VAR_POSITIONAL:
        return list[hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # built at runtime
    if param.kind is Parameter.VAR_KEYWORD:
        return dict[str, hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # built at runtime
    if param.default is None and hint is not Any:  # Older code writes `limit: int = None`.
        return typing.Optional[hint]  # noqa: UP045 - built at runtime
    return hint


def _accepts_keywords(function: Callable[..., object], supplied: Sequence[str]) -> bool:
    """Return False if a decorator's wrapper, such as `def wrapper(*args)`, does not know the parameters' names."""
    declared = get_signature(function).parameters
    names = {name for name, param in declared.items() if param.kind is Parameter.POSITIONAL_OR_KEYWORD}
    while hasattr(function, "__wrapped__"):
        if type(function) is types.FunctionType and not hasattr(function, "__signature__"):
            own = get_signature(function, follow_wrapped=False).parameters
            kinds = {param.kind for param in own.values()}
            # The wrapper has no `**kwargs`, and lacks one of the function's parameter names.
            if Parameter.VAR_KEYWORD not in kinds and not names <= {*own, *supplied}:
                return False
            # The wrapper has a parameter under a name of its own, which a call by keyword would not fill.
            if any(param.kind is Parameter.POSITIONAL_OR_KEYWORD and name not in names for name, param in own.items()):
                return False
        function = function.__wrapped__
    return True


def _yield_type(hint: object) -> object:
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    return arguments[0] if origin is not None and origin.__name__ in _GENERATOR_TYPES and arguments else Any
