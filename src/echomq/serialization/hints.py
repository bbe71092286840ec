"""Resolve, adapt and validate type annotations, and use them to improve msgspec's error messages.

Supported types are those that msgspec knows, plus pydantic models, paths, job ids, subclasses of scalars, `Iterable`,
arbitrary unions and the types that the application registers. Annotations inside `type` aliases, dataclasses and
structs cannot use `Iterable`, or a union that msgspec does not support, such as one of two dataclasses. A class with
such a field has to be registered with `encode` and `decode`.

A *hint* is the annotation of a task's parameter or result. It goes through three steps before any job uses it.
`resolve_hints` evaluates it, since it may be a string. `check_hint` rejects a type that cannot be serialized, with
advice for the developer. `adapt_hint` rewrites it into a form that msgspec can decode.
"""

import collections.abc
import inspect
import re
import sys
import types
import typing
from annotationlib import Format, call_evaluate_function
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from functools import reduce
from operator import or_
from pathlib import Path, PurePath
from typing import Annotated, Any, Final, ParamSpec, TypeVar, TypeVarTuple
from uuid import UUID

import msgspec
from msgspec.inspect import (
    AnyType,
    BoolType,
    CollectionType,
    CustomType,
    DataclassType,
    DateTimeType,
    DateType,
    DictType,
    FloatType,
    FrozenSetType,
    IntType,
    ListType,
    LiteralType,
    Metadata,
    NamedTupleType,
    NoneType,
    SetType,
    StrType,
    StructType,
    TupleType,
    Type,
    TypedDictType,
    UnionType,
    VarTupleType,
    type_info,
)

from echomq._utils.clock import RealClasses
from echomq._utils.introspection import LAZY_IMPORT, get_annotations, hide_lazy_imports, without_lazy_imports
from echomq._utils.text import ellipsize
from echomq.protocol.ids import JobId
from echomq.serialization.codecs import FROZEN_DICTS, suggest_primary_key, type_name
from echomq.serialization.models import is_pydantic_constraint, is_pydantic_model
from echomq.serialization.tags import TypeRegistry, has_structure

DICT_TYPES: Final[tuple[type[DictType], ...]] = (DictType, getattr(msgspec.inspect, "FrozenDictType", DictType))
"""msgspec's descriptions of `dict` and `frozendict`, which have the same fields."""

_BUILT_IN_TYPES: Final[dict[type[Type], Any]] = {
    TupleType: tuple,
    LiteralType: typing.Literal,
    DateTimeType: RealClasses.datetime,
    DateType: RealClasses.date,
    **{type(type_info(cls)): cls for cls in (types.NoneType, bool, int, float, str, bytes, bytearray, Decimal, UUID)},
    **{type(type_info(cls)): cls for cls in (time, timedelta, list, tuple, set, frozenset, dict, *FROZEN_DICTS)},
}
_MAX_TYPES: Final = 10_000
_MAX_REASON_LENGTH: Final = 200
_NATIVE_TYPES: Final = (
    *(AnyType, NoneType, BoolType, IntType, FloatType, StrType, LiteralType),
    *(ListType, TypedDictType, UnionType, Metadata),
)
_RECORD_TYPES: Final = (StructType, DataclassType, TypedDictType)
# While a test has frozen time, `type_info` may describe these classes as custom types. msgspec still decodes them.
_DATE_CLASSES: Final[tuple[Any, ...]] = (RealClasses.date, RealClasses.datetime)
# Platform-specific classes such as WindowsPath might not be usable on the worker.
_EXTRA_CLASSES: Final = (object, Path, PurePath, JobId, *_DATE_CLASSES)
# Linters move imports such as `Sequence` under `if TYPE_CHECKING`, so supply these names if a module lacks them.
_STANDARD_NAMES: Final = {
    name: getattr(module, name) for module in (typing, collections.abc) for name in module.__all__
}

# Parts of msgspec's messages, such as "Expected `object`, got `str` - at `$.order.items[0]`".
_OBJECT_ERROR: Final = re.compile(
    r"(?:Expected `(?:[\w| ]+\| )?|)(?P<word>object|Object)\b.*?(?: - at `\$(?P<path>.*)`)?"
)
_ACTUAL_TYPE: Final = re.compile(r", got `\w+`$")
_WORD: Final = re.compile(r"\w+")
_PATH_SEGMENT: Final = re.compile(r"\.(\w+)|\[")


class UnresolvedHintError(Exception):
    """An annotation refers to an undefined name. `parameter` is "return" for the return annotation."""

    def __init__(self, parameter: str, name: str) -> None:
        super().__init__(
            f"refers to {name}, which is not defined at runtime. Import or define it at module level, outside"
            " `if TYPE_CHECKING`."
        )
        self.parameter = parameter


class UnsupportedHintError(Exception):
    """An annotation cannot be used in a task. `parameter` is "return" for the return annotation."""

    def __init__(self, parameter: str, reason: str) -> None:
        super().__init__(reason)
        self.parameter = parameter


class UnregisteredTypeError(UnsupportedHintError):
    """An annotation has a type that cannot be serialized unless the application registers it."""


class OneOf(type):
    """Stands in for a union, a registered class or a `Literal` of enum members, which msgspec cannot decode.

    msgspec sees an unknown class and calls the decode hook in `values.py`, which tries each of the `members`. For a
    `Literal`, the result also has to be one of the `choices`.
    """

    members: tuple[Any, ...]
    choices: tuple[object, ...]

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec checks the hook's result against the class.


class _Undefined(type):
    """Stands in for a name that is not defined at runtime, such as one that is only imported for type checkers.

    Attribute access, subscripts and calls return the stand-in itself, so that `np.ndarray[int]` can be evaluated too.
    """

    def __getattr__(cls, name: str) -> "_Undefined":
        if name.startswith("_"):
            raise AttributeError(name)
        return cls

    def __getitem__(cls, _: object) -> "_Undefined":
        return cls

    def __call__(cls, *_args: object, **_kwargs: object) -> "_Undefined":
        return cls


def resolve_hints(
    function: Callable[..., object],
    names: Iterable[str],
    fallbacks: Mapping[str, object] | None = None,
    *,
    may_import: bool = True,
) -> dict[str, object]:
    """Evaluate the annotations of the named parameters.

    Args:
        function: The annotated function, which may be decorated.
        names: The parameters, and "return" for the return annotation.
        fallbacks: Values for names that the function's module does not define. If this is given, any other undefined
            name is accepted too, and `adapt_hint` treats it as `Any`.
        may_import: Whether to load the lazy imports in these annotations. If False, they count as undefined.

    Raises:
        UnresolvedHintError: An annotation refers to a name that is not defined, or not defined yet.
        UnsupportedHintError: An annotation is malformed.
    """
    inner = inspect.unwrap(function)
    namespace = getattr(inner, "__globals__", {})
    annotations = get_annotations(inner)
    names = [name for name in names if name in annotations]
    if LAZY_IMPORT is not None and may_import:
        annotations = get_annotations(inner, loaded=_find_words([annotations[name] for name in names]))
    return {name: resolve_hint(name, annotations[name], namespace, fallbacks, may_import=may_import) for name in names}


def _find_words(hint: object) -> list[str]:
    """Return at least the names that the strings and forward references in an annotation use."""
    return _WORD.findall(repr(hint))


def returns_none(function: Callable[..., object]) -> bool:
    """Return whether the function is annotated `-> None`. False if the annotation is missing or unresolved."""
    try:
        return resolve_hints(function, ["return"], may_import=False).get("return") is types.NoneType
    except UnresolvedHintError, UnsupportedHintError:
        return False


def alias_frozen_date_classes() -> None:
    """Make msgspec treat the classes with which a test replaces `date` and `datetime` as the real classes.

    An annotation that is evaluated while time is frozen names such a replacement, and keeps it after the test. That
    annotation may belong to a field of a dataclass, which `adapt_hint` cannot rewrite. msgspec reads any object with a
    `__supertype__` as a `NewType`, so the replacement is given that attribute.

    A replacement differs from an ordinary subclass by claiming that real dates are its instances.
    """
    for real in _DATE_CLASSES:
        for subclass in real.__subclasses__():
            if isinstance(real.min, subclass):
                subclass.__supertype__ = real


def adapt_hint(hint: Any, registry: TypeRegistry) -> Any:
    """Rewrite the parts of an annotation that msgspec does not support. The fields of classes are not rewritten."""
    alias_frozen_date_classes()
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if isinstance(hint, _Undefined):
        return Any
    if registry.find(origin or hint) is not None:
        return _one_of(hint)
    if hint is Iterable or origin is Iterable:
        return list[adapt_hint(arguments[0], registry)] if arguments else list  # type: ignore[misc]  # built at runtime
    if origin is Annotated:
        return Annotated[(adapt_hint(arguments[0], registry), *arguments[1:])]
    if origin is None or not arguments:
        return hint
    if origin is typing.Literal:
        return _adapt_literal(hint, registry)
    adapted = tuple(adapt_hint(argument, registry) for argument in arguments)
    if origin not in (typing.Union, types.UnionType):
        return hint if adapted == arguments else origin[adapted]
    # In `limit: int | MISSING = MISSING`, the sentinel stands for an omitted argument, which is not stored.
    adapted = tuple(member for member in adapted if type(member).__name__ != "sentinel")
    if Any in adapted:
        return Any
    union = typing.Union[adapted]  # type: ignore[valid-type]  # noqa: UP007 - built at runtime
    try:
        msgspec.json.Decoder(union)
    except TypeError:  # msgspec only accepts members that have distinct JSON types.
        return _one_of(*adapted)
    return union


def _adapt_literal(hint: object, registry: TypeRegistry) -> object:
    choices = typing.get_args(hint)
    if any(map(is_undefined, choices)):
        return Any
    enums = dict.fromkeys(type(choice) for choice in choices if isinstance(choice, Enum))
    members = [adapt_hint(cls, registry) for cls in enums]
    if others := tuple(choice for choice in choices if not isinstance(choice, Enum)):
        members.append(typing.Literal[others])
    return _one_of(*members, choices=choices) if enums else hint


def check_hint(parameter: str, hint: object, registry: TypeRegistry) -> None:
    """Check that a type, including its nested fields, can be serialized.

    Raises:
        UnsupportedHintError: It cannot be serialized.
        UnresolvedHintError: A nested class has an unresolved forward reference.
    """
    prefix = f"has type {format_hint(hint)}"
    for part in _walk_hint(hint):
        if isinstance(part, TypeVar | ParamSpec | TypeVarTuple):
            raise UnsupportedHintError(parameter, f"{prefix}, but {part} is a type variable. Use a concrete type.")
        if is_pydantic_constraint(part):
            raise UnsupportedHintError(
                parameter,
                f"{prefix}, but the pydantic constraint {part!r} would not be enforced. Use `msgspec.Meta` or a"
                " pydantic model.",
            )
    try:
        unsupported = next(_find_unsupported(adapt_hint(hint, registry), registry), None)
    except NameError as error:
        raise UnresolvedHintError(parameter, error.name or str(error)) from None
    except Exception as error:
        reason = ellipsize(str(error), _MAX_REASON_LENGTH).rstrip(".")  # msgspec spells out every member of a union.
        advice = (
            _advice_for_orm(hint)
            or "Change the type, or register its class with `app.register_type(cls, encode=..., decode=...)`"
        )
        raise UnregisteredTypeError(parameter, f"{prefix}, which cannot be serialized ({reason}). {advice}.") from error
    if unsupported is not None:
        subject = "which" if unsupported is hint else f"and {format_hint(unsupported)}"
        advice = (
            _advice_for_orm(unsupported)
            or "Use an id or a dataclass instead, or register the type with `app.register_type`"
        )
        raise UnregisteredTypeError(parameter, f"{prefix}, {subject} cannot be serialized. {advice}.")


def _advice_for_orm(hint: object) -> str | None:
    return next(filter(None, (suggest_primary_key(typing.get_origin(part) or part) for part in _walk_hint(hint))), None)


def walk_types(root: Type) -> Iterator[Type]:
    """Yield a type and every type nested in it. Recursive types are visited once."""
    seen: set[int] = set()
    stack: list[Any] = [root]
    while stack and len(seen) < _MAX_TYPES:
        part = stack.pop()
        if isinstance(part, tuple):
            stack.extend(part)
        elif isinstance(part, msgspec.Struct) and id(part) not in seen:
            seen.add(id(part))
            if isinstance(part, Type):
                yield part
            stack.extend(getattr(part, name) for name in part.__struct_fields__)


def walk_annotations(hint: object, *, may_import: bool = True) -> Iterator[Any]:
    """Yield every part of an annotation, including those in its aliases and in the fields of its classes.

    Without `may_import`, raise `UnresolvedHintError` at a name that is undefined or is imported lazily.
    """
    ignored = (UnsupportedHintError, UnresolvedHintError) if may_import else (UnsupportedHintError,)
    seen: dict[int, object] = {}
    stack = [hint]
    while stack and len(seen) < _MAX_TYPES:
        for part in _walk_hint(stack.pop()):
            if id(part) in seen:
                continue
            seen[id(part)] = part
            yield part
            for annotation, module in _list_inner_annotations(part, may_import=may_import):
                namespace = getattr(sys.modules.get(module), "__dict__", {})
                with suppress(*ignored):  # Such as `ClassVar[int]`.
                    stack.append(
                        resolve_hint("", annotation, namespace, {} if may_import else None, may_import=may_import)
                    )


def _list_inner_annotations(part: Any, *, may_import: bool) -> list[tuple[object, str]]:
    """Return the annotations that a class or an alias consists of, each with the name of its module."""
    if (origin := typing.get_origin(part)) is not None:
        return [(origin, "")] if isinstance(origin, type | typing.TypeAliasType) else []
    if isinstance(part, typing.NewType):
        return [(part.__supertype__, part.__module__)]
    if isinstance(part, typing.TypeAliasType):
        evaluate: Any = (not may_import and without_lazy_imports(part.evaluate_value)) or part.evaluate_value
        return [(call_evaluate_function(evaluate, Format.FORWARDREF), part.__module__ or "")]
    if is_pydantic_model(part) and part.__pydantic_complete__:
        return [(field.annotation, part.__module__) for field in part.model_fields.values()]
    if not isinstance(part, type) or not (has_structure(part) or typing.is_typeddict(part)):
        return []
    bases = [base for base in part.__mro__ if base.__module__.partition(".")[0] not in ("msgspec", "pydantic")]
    return [(annotation, base.__module__) for base in bases for annotation in get_annotations(base).values()]


def find_union_classes(hint: object) -> frozenset[type]:
    """Return the classes between which the unions in an annotation choose, such as `Plan` and `str` in `Plan | str`."""
    unions = (part for part in walk_annotations(hint) if typing.get_origin(part) is typing.Union)
    choices = (union for union in unions if sum(arg is not types.NoneType for arg in typing.get_args(union)) > 1)
    classes: set[object] = set()
    for part in (part for union in choices for part in _walk_hint(union)):
        if (origin := typing.get_origin(part)) is typing.Literal:
            classes.update(map(type, typing.get_args(part)))
        elif part is Path or part is PurePath:  # Their instances have the platform's subclass.
            classes.add(type(Path() if part is Path else PurePath()))
        elif isinstance(origin or part, type):
            classes.add(origin or part)
    return frozenset(cls for cls in classes if isinstance(cls, type))


def find_key_hints(hint: object) -> Iterator[tuple[Any, bool]]:
    """Yield the key type of each set and dict in an annotation unless it is `str`, and whether it is a dict.

    `hashing.py` checks such keys for hash collisions, which a payload could use to make decoding slow.
    """
    for part in walk_types(type_info(hint)):
        if isinstance(part, CustomType) and isinstance(part.cls, OneOf):
            for member in part.cls.members:
                # msgspec builds no keys for a class whose fields it rejects. Only its registered decoder can read that.
                with suppress(TypeError, NameError):
                    yield from find_key_hints(member)
        elif isinstance(part, SetType | FrozenSetType) and not isinstance(part.item_type, StrType):
            yield to_hint(part.item_type), False
        elif isinstance(part, DICT_TYPES) and not isinstance(part.key_type, StrType | AnyType):
            yield to_hint(part.key_type), True


def is_native(part: Type) -> bool:
    """Return whether a type, apart from those nested in it, is read from JSON and msgpack without a conversion."""
    if isinstance(part, DictType):
        return isinstance(part.key_type, StrType | AnyType)
    return isinstance(part, _NATIVE_TYPES)


def to_hint(part: Type) -> Any:
    """Turn msgspec's description of a type back into an annotation, without constraints such as a minimum."""
    generic = _BUILT_IN_TYPES.get(type(part), Any)
    match part:
        case Metadata():
            return to_hint(part.type)
        case UnionType():
            return reduce(or_, map(to_hint, part.types))
        case TupleType():
            return generic[tuple(map(to_hint, part.item_types))]
        case VarTupleType():
            return generic[to_hint(part.item_type), ...]
        case CollectionType():
            return generic[to_hint(part.item_type)]
        case _ if isinstance(part, DICT_TYPES):
            return generic[to_hint(part.key_type), to_hint(part.value_type)]
        case LiteralType():
            return generic[part.values]
    return getattr(part, "cls", generic)


def is_undefined(hint: object) -> bool:
    """Return whether a resolved annotation stands for a name that is not defined at runtime."""
    return isinstance(hint, _Undefined)


def format_hint(hint: object) -> str:
    """Format a type as it would appear in source code, qualified with its module."""
    if hint is types.NoneType:
        return "None"
    if isinstance(hint, OneOf):
        return " | ".join(map(format_hint, hint.members))
    if isinstance(hint, type) and not typing.get_args(hint):
        return hint.__qualname__ if hint.__module__ == "builtins" else f"{hint.__module__}.{hint.__qualname__}"
    return str(hint)


def name_expected_class(message: str, hint: object) -> str:
    """Replace "object" in a msgspec error with the class that `hint` expects at the error's path."""
    match = _OBJECT_ERROR.fullmatch(message)
    if match is None:
        return message
    candidates = _types_at(type_info(hint), match["path"] or "")
    names = [info.cls.__name__ for info in candidates if isinstance(info, _RECORD_TYPES)]
    if not names:
        return message
    start, end = match.span("word")
    return f"{message[:start]}{' | '.join(dict.fromkeys(names))}{message[end:]}"


def name_actual_class(message: str, value: object) -> str:
    """Replace the JSON type after "got" with the Python type of the value."""
    return _ACTUAL_TYPE.sub(lambda _: f", got `{type_name(value)}`", message)


def _one_of(*members: object, choices: tuple[object, ...] = ()) -> OneOf:
    return OneOf("OneOf", (), {"members": members, "choices": choices})


def _find_unsupported(hint: object, registry: TypeRegistry) -> Iterator[object]:
    for nested in walk_types(type_info(hint)):
        if not isinstance(nested, CustomType) or registry.find(cls := nested.cls) is not None:
            continue
        if isinstance(cls, OneOf):
            for member in cls.members:
                if (registered := registry.find(typing.get_origin(member) or member)) is None:
                    yield from _find_unsupported(member, registry)
                elif registered.decode is None:
                    type_info(member)  # Raises if msgspec cannot read its fields.
        elif not (cls in _EXTRA_CLASSES or is_pydantic_model(cls) or issubclass(cls, str | int | float)):
            yield cls


def resolve_hint(
    parameter: str,
    hint: object,
    namespace: dict[str, object],
    fallbacks: Mapping[str, object] | None,
    *,
    may_import: bool = True,
) -> Any:
    """Evaluate one annotation in a module's namespace. See `resolve_hints`."""
    if type(hint) is type:
        return hint
    if LAZY_IMPORT is not None and not may_import:
        namespace = hide_lazy_imports(namespace, _find_words(hint))
    # Resolve one annotation at a time so that the error can name the parameter.
    holder = types.SimpleNamespace(__annotations__={parameter: hint})
    missing: dict[str, object] = {}
    # Each `NameError` reveals one undefined name. Supply a value for it and try again.
    while True:
        try:
            return typing.get_type_hints(holder, namespace, missing, include_extras=True)[parameter]
        except NameError as error:
            name = error.name
            if fallbacks is None or name is None or name in missing:
                raise UnresolvedHintError(parameter, name or str(error)) from None
            missing[name] = fallbacks.get(name) or _STANDARD_NAMES.get(name) or _Undefined(name, (), {})
        except Exception as error:
            problem = f"has an invalid annotation ({type(error).__name__}: {error})"
            raise UnsupportedHintError(parameter, problem) from error


def _walk_hint(hint: object) -> Iterator[object]:
    """Yield an annotation and, recursively, its type arguments."""
    stack = [hint]
    while stack:
        part = stack.pop()
        yield part
        if typing.get_origin(part) is not typing.Literal:
            stack.extend(part if isinstance(part, list) else typing.get_args(part))


def _types_at(root: Type, path: str) -> list[Type]:
    """Return the types that are allowed at a path such as `.items[0]`."""
    candidates = list(_flatten_unions([root]))
    for segment in _PATH_SEGMENT.finditer(path):
        candidates = list(_flatten_unions(_child_types(candidates, segment[1])))
    return candidates


def _flatten_unions(infos: Iterable[Type]) -> Iterator[Type]:
    for info in infos:
        if isinstance(info, UnionType):
            yield from _flatten_unions(info.types)
        else:
            yield info


def _child_types(parents: Iterable[Type], field_name: str | None) -> Iterator[Type]:
    """Yield the types of the named field, or the item types if `field_name` is None."""
    for parent in parents:
        if field_name is not None:
            fields: Any = getattr(parent, "fields", ())
            yield from (field.type for field in fields if field.encode_name == field_name)
        elif isinstance(parent, TupleType):
            yield from parent.item_types
        elif isinstance(parent, NamedTupleType):
            yield from (field.type for field in parent.fields)
        elif isinstance(parent, DICT_TYPES):
            yield parent.value_type
        elif hasattr(parent, "item_type"):
            yield parent.item_type
