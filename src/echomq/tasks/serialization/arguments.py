"""Serialize and validate a task's arguments.

Arguments are stored by parameter name, so parameters can be reordered, or added with a default, while jobs are queued.
Omitted arguments are not stored; the function's default applies when the job runs.

Each task gets a generated `msgspec.Struct` with one field per parameter. Constructing it binds the arguments about ten
times faster than `inspect.Signature.bind`, which is only needed for `*args`, `**kwargs` and positional-only parameters.
"""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from inspect import Parameter
from typing import Any, Final, Union

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.inspect import TimeType, type_info
from msgspec.structs import asdict

from echomq.errors import DecodeError, InvalidArgumentsError
from echomq.tasks.serialization.codecs import (
    NON_FINITE_HINT,
    Encoding,
    describe_codec_error,
    get_encoder,
    make_decoder,
    reraise_if_from_signal_handler,
)
from echomq.tasks.serialization.hints import name_actual_class, name_expected_class, walk_types
from echomq.tasks.serialization.roundtrip import contains_non_finite, find_difference
from echomq.tasks.signature import InjectedParameter, PayloadParameter, TaskSignature

__all__ = ["ArgumentCodec", "Arguments"]

Arguments = msgspec.Struct
"""Bound arguments: one field per parameter, `UNSET` where the argument was omitted."""

_POSITIONAL_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_COMPLEX_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_CONTEXT_NAMES: Final = ("ctx", "context", "self")
_PARAMETER_IN_PATH: Final = re.compile(r"at `(?:key` in `)?\$\.(\w+)")
_PARAMETER_IN_TEXT: Final = re.compile(r"(?:argument:?|field) [`'](\w+)[`']$")


class ArgumentCodec:
    """Encodes and decodes the arguments of one task.

    Attributes:
        injected: The parameters that the worker supplies.
    """

    __slots__ = (
        "_accepts_kwargs",
        "_binder",
        "_decode",
        "_encode",
        "_encoding",
        "_eq_is_reliable",
        "_has_optional",
        "_is_simple",
        "_names",
        "_signature",
        "_struct",
        "_task",
        "injected",
    )

    def __init__(self, task: str, signature: TaskSignature, encoding: Encoding) -> None:
        self.injected = signature.injected
        self._task = task
        self._signature = signature
        self._encoding: Encoding = encoding
        self._struct = _build_struct(task, signature.parameters)
        self._binder = _build_binder(signature.parameters)
        self._encode = get_encoder(encoding)
        self._decode = make_decoder(encoding, self._struct)
        self._names = frozenset(param.name for param in signature.all)
        self._is_simple = not any(param.kind in _COMPLEX_KINDS for param in signature.all)
        self._has_optional = any(param.is_optional for param in signature.parameters)
        self._accepts_kwargs = any(param.kind is Parameter.VAR_KEYWORD for param in signature.all)
        # A `datetime.time` can lose its time zone in serialization and still compare equal.
        self._eq_is_reliable = not any(_contains_time(param.hint) for param in signature.parameters)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the payload parameters, in order."""
        return tuple(param.name for param in self._signature.parameters)

    def unknown_names(self, names: Iterable[str]) -> set[str]:
        """Return the keywords that the function does not accept."""
        return set() if self._accepts_kwargs else set(names) - self._names

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Serialize the arguments of a call, and decode them once to verify that the worker will get the same values.

        Raises:
            InvalidArgumentsError: The arguments do not match the signature or do not survive serialization.
        """
        try:
            bound = self._struct(*args, **kwargs) if self._is_simple else self._bind_complex(args, kwargs)
        except (TypeError, ValueError) as error:
            reraise_if_from_signal_handler(error)
            raise self._binding_error(args, kwargs, error) from None
        try:
            encoded = self._encode(bound)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise self._serialization_error(bound, error) from error
        try:
            decoded = self._decode(encoded)
            difference = None if decoded == bound and self._eq_is_reliable else _compare(bound, decoded)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise self._invalid_arguments(self._describe(error), bound) from error
        if difference is not None:
            raise self._round_trip_error(difference, bound)
        return encoded

    def encode_batch(self, batch: Sequence[tuple[Any, ...]]) -> list[bytes] | None:
        """Serialize many calls at half the cost of `encode`, or return None if they must be encoded one by one."""
        if not self._is_simple or not self._eq_is_reliable:
            return None
        struct = self._struct
        try:
            bound = [struct(*args) for args in batch]
            encoded = [*map(self._encode, bound)]
            return encoded if [*map(self._decode, encoded)] == bound else None
        except Exception as error:  # encode() will report the error for the offending item.
            reraise_if_from_signal_handler(error)
            return None

    def decode(self, encoded: bytes | msgspec.Raw) -> Arguments:
        """Deserialize and validate stored arguments, or raise `DecodeError`."""
        try:
            arguments: Arguments = self._decode(encoded)
            if not self._is_simple:
                self._check_keyword_conflicts(arguments)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            reason = self._describe(error)
            raise DecodeError(self._task, reason, parameter=_find_parameter(reason)) from error
        return arguments

    def decode_untyped(self, encoded: bytes | msgspec.Raw) -> dict[str, Any]:
        """Deserialize stored arguments to a dict for an upgrade, or raise `DecodeError`."""
        try:
            arguments: dict[str, Any] = make_decoder(self._encoding, dict[str, Any])(encoded)
        except Exception as error:
            raise DecodeError(self._task, describe_codec_error(error)) from error
        return arguments

    def encode_untyped(self, arguments: dict[str, Any]) -> bytes:
        """Serialize upgraded arguments so that `decode` can validate them, or raise `DecodeError`."""
        try:
            return self._encode(arguments)
        except Exception as error:
            raise DecodeError(self._task, describe_codec_error(error)) from error

    def to_call_args(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for the function, given the value of each injected parameter by name."""
        if not self._is_simple:
            return self._complex_call_args(arguments, injected)
        kwargs = asdict(arguments)
        if self._has_optional:
            kwargs = {name: value for name, value in kwargs.items() if value is not UNSET}
        kwargs.update(injected)
        return (), kwargs

    # Signatures with *args, **kwargs or positional-only parameters

    def _bind_complex(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Arguments:
        bound = self._struct(**self._binder.bind(*args, **kwargs).arguments)
        self._check_keyword_conflicts(bound)
        return bound

    def _check_keyword_conflicts(self, arguments: Arguments) -> None:
        """Raise `ValueError` if `**kwargs` would pass a second value for another parameter."""
        for param in self._signature.parameters:
            extra = getattr(arguments, param.name) if param.kind is Parameter.VAR_KEYWORD else UNSET
            if extra is UNSET:
                continue
            for other in self._signature.all:
                if other.name in extra and other.kind not in _COMPLEX_KINDS:
                    raise ValueError(f"keyword `{other.name}` conflicts with another parameter - at `$.{param.name}`")

    def _complex_call_args(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        # If *args has values, every parameter before it must be passed positionally.
        has_var_args = any(
            param.kind is Parameter.VAR_POSITIONAL and getattr(arguments, param.name) is not UNSET
            for param in self._signature.all
        )
        positional_kinds = _POSITIONAL_KINDS if has_var_args else (Parameter.POSITIONAL_ONLY,)
        for param in self._signature.all:
            value: Any = (
                injected[param.name] if isinstance(param, InjectedParameter) else getattr(arguments, param.name)
            )
            if param.kind in positional_kinds:
                args.append(param.default if value is UNSET and isinstance(param, PayloadParameter) else value)
            elif value is UNSET:
                continue
            elif param.kind is Parameter.VAR_POSITIONAL:
                args.extend(value)
            elif param.kind is Parameter.VAR_KEYWORD:
                kwargs.update(value)
            else:
                kwargs[param.name] = value
        return tuple(args), kwargs

    # Error reporting

    def _binding_error(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], error: Exception
    ) -> InvalidArgumentsError:
        for param in self.injected:
            if param.name in kwargs:
                reason = f"`{param.name}` is injected by the worker and cannot be passed"
                return InvalidArgumentsError(self._task, reason, parameter=param.name)
        try:
            self._binder.bind(*args, **kwargs)
        except TypeError as standard_error:  # Python's wording is more familiar than msgspec's.
            error = standard_error
        return self._invalid_arguments(str(error))

    def _serialization_error(self, bound: Arguments, error: Exception) -> InvalidArgumentsError:
        # Encoding errors carry no path, so find the offending argument by encoding each one separately.
        for name in bound.__struct_fields__:
            try:
                self._encode({name: getattr(bound, name)})
            except Exception as field_error:
                return self._invalid_arguments(f"{describe_codec_error(field_error)} - at `$.{name}`")
        return self._invalid_arguments(describe_codec_error(error))

    def _round_trip_error(self, difference: str, bound: Arguments) -> InvalidArgumentsError:
        name = _find_parameter(difference)
        for param in self._signature.parameters:
            if param.name == name and param.hint is Any and not contains_non_finite(getattr(bound, param.name)):
                difference += f" (annotate `{name}` with its type, or pass a JSON value)"
        return self._invalid_arguments(difference, bound)

    def _describe(self, error: Exception) -> str:
        reason = describe_codec_error(error)
        # Without a path, the expected class is the generated struct, which means nothing to the user.
        return name_expected_class(reason, self._struct) if "`$." in reason else reason

    def _invalid_arguments(self, reason: str, bound: Arguments | None = None) -> InvalidArgumentsError:
        name = _find_parameter(reason)
        value = getattr(bound, name, UNSET) if name is not None else UNSET
        if self._encoding == "json" and contains_non_finite(value):
            reason += f". {NON_FINITE_HINT}"
        elif name is not None and value is not UNSET:
            reason = name_actual_class(reason, name, value)
        for param in self._signature.parameters:
            if param.name in _CONTEXT_NAMES and param.hint is Any:
                reason += f" (to receive the job context, make `{param.name}: Context` the first parameter)"
        return InvalidArgumentsError(self._task, reason, parameter=name)


def _build_struct(task: str, parameters: tuple[PayloadParameter, ...]) -> type[Arguments]:
    # `kw_only` applies to a whole class, so keyword-only fields need a subclass.
    positional = [_struct_field(param) for param in parameters if param.kind in _POSITIONAL_KINDS]
    keyword = [_struct_field(param) for param in parameters if param.kind not in _POSITIONAL_KINDS]
    base = msgspec.defstruct(task, positional, forbid_unknown_fields=True, gc=False)
    if not keyword:
        return base
    return msgspec.defstruct(task, keyword, bases=(base,), kw_only=True, forbid_unknown_fields=True, gc=False)


def _struct_field(param: PayloadParameter) -> tuple[str, Any] | tuple[str, Any, Any]:
    if param.is_optional:
        return param.name, Union[param.hint, UnsetType], UNSET  # noqa: UP007 - built at runtime
    return param.name, param.hint


def _build_binder(parameters: tuple[PayloadParameter, ...]) -> inspect.Signature:
    return inspect.Signature(
        [
            Parameter(param.name, param.kind, default=param.default if param.has_default else Parameter.empty)
            for param in parameters
        ]
    )


def _compare(bound: Arguments, decoded: Arguments) -> str | None:
    for name, value in asdict(bound).items():
        if value is not UNSET and (difference := find_difference(value, getattr(decoded, name), f"$.{name}")):
            return difference
    return None


def _contains_time(hint: object) -> bool:
    return any(isinstance(info, TimeType) for info in walk_types(type_info(hint)))


def _find_parameter(message: str) -> str | None:
    """Extract the parameter name from an error message produced by msgspec, Python or this package."""
    match = _PARAMETER_IN_PATH.search(message) or _PARAMETER_IN_TEXT.search(message)
    return None if match is None else match[1]
