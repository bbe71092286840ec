"""The arguments of one task as bytes, checked on both sides, and as what its function is called with.

In the payload every argument stands under its parameter's name, so a parameter may move, and one with a default may be
added, while payloads lie in the queue. An argument that is not given is left out: the default is the function's own at
the time it runs.

One class with a field for each parameter is made for a task. msgspec checks names, number and types with it, at a tenth
of what binding in Python costs.
"""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from inspect import Parameter as Declared
from typing import Any, Final, Union

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.inspect import TimeType, type_info
from msgspec.structs import asdict

from echomq.errors import DecodeError, InvalidArgumentsError
from echomq.tasks.serialization.codecs import (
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
"""Arguments that fit: one field for each parameter, UNSET where none was given."""

_POSITIONAL_KINDS: Final = (Declared.POSITIONAL_ONLY, Declared.POSITIONAL_OR_KEYWORD)
_CONTEXT_NAMES: Final = ("ctx", "context")
_SPECIAL_KINDS: Final = (Declared.POSITIONAL_ONLY, Declared.VAR_POSITIONAL, Declared.VAR_KEYWORD)
_PATH: Final = re.compile(r"at `\$\.(\w+)|at `key` in `\$\.(\w+)")
_NAMED: Final = re.compile(r"(?:argument:?|field) [`'](\w+)[`']$")


class ArgumentCodec:
    """Makes the arguments of a task into bytes and back. `injected` is what its function wants besides."""

    __slots__ = (
        "_binder",
        "_decode",
        "_encode",
        "_encoding",
        "_fields",
        "_has_optional",
        "_is_usual",
        "_keeps_times",
        "_names",
        "_signature",
        "_takes_any_name",
        "_task",
        "injected",
    )

    def __init__(self, task: str, signature: TaskSignature, encoding: Encoding) -> None:
        self._task = task
        self._signature = signature
        self.injected = signature.injected
        self._encoding: Encoding = encoding
        self._fields = _build_struct(task, signature.parameters)
        self._encode = get_encoder(encoding)
        self._decode = make_decoder(encoding, self._fields)
        self._binder = _build_binder(signature.parameters)
        self._is_usual = not any(each.kind in _SPECIAL_KINDS for each in signature.all)
        self._has_optional = any(each.is_optional for each in signature.parameters)
        self._names = frozenset(each.name for each in signature.all)
        self._takes_any_name = any(each.kind is Declared.VAR_KEYWORD for each in signature.all)
        self._keeps_times = not any(_contains_time(each.hint) for each in signature.parameters)

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the arguments of a call as bytes that are sure to fit, and to arrive as they were given.

        Raises `InvalidArgumentsError` with a sentence that names the parameter.
        """
        if self._is_usual:
            try:
                given = self._fields(*args, **kwargs)
            except (TypeError, ValueError) as error:
                reraise_if_from_signal_handler(error)
                raise self._misbound(args, kwargs, error) from None
        else:
            given = self._unusual(args, kwargs)
        try:
            encoded = self._encode(given)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise self._unencodable(given, error) from error
        try:
            arrived = self._decode(encoded)
            changed = None if arrived == given and self._keeps_times else self._difference(given, arrived)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise self._refused(self._named(describe_codec_error(error)), given) from error
        if changed is not None:
            raise self._refused(changed, given)
        return encoded

    def encode_batch(self, many: Sequence[tuple[Any, ...]]) -> list[bytes] | None:
        """Return what `encode` makes of each of these, at half the cost, or None when one needs a closer look."""
        if not self._is_usual or not self._keeps_times:
            return None
        fields = self._fields
        try:
            given = [fields(*args) for args in many]
            encoded = [*map(self._encode, given)]
            return encoded if [*map(self._decode, encoded)] == given else None
        except Exception as error:  # whatever it is, `encode` says it of the one that it is about
            reraise_if_from_signal_handler(error)
            return None

    def decode(self, encoded: bytes | msgspec.Raw) -> Arguments:
        """Return the arguments that a payload holds. Raises `DecodeError` with a sentence that names the parameter."""
        try:
            arguments: Arguments = self._decode(encoded)
            if not self._is_usual:
                self._check_extra_names(arguments)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            sentence = self._named(describe_codec_error(error))
            raise DecodeError(self._task, sentence, parameter=_find_parameter(sentence)) from error
        return arguments

    def decode_untyped(self, encoded: bytes | msgspec.Raw) -> dict[str, Any]:
        """Return the arguments that a payload holds as they stand there. Raises `DecodeError` unless they have names."""
        try:
            plain: dict[str, Any] = make_decoder(self._encoding, dict[str, Any])(encoded)
        except Exception as error:
            raise DecodeError(self._task, describe_codec_error(error)) from error
        return plain

    def encode_untyped(self, plain: dict[str, Any]) -> bytes:
        """Return arguments by name as bytes, for `decode` to judge. Raises `DecodeError` for what cannot be encoded."""
        try:
            return self._encode(plain)
        except Exception as error:
            raise DecodeError(self._task, describe_codec_error(error)) from error

    def to_call_args(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return what to call the function with. `injected` has a value for each injected parameter, by its name."""
        if not self._is_usual:
            return self._unusual_call(arguments, injected)
        named = asdict(arguments)
        if self._has_optional:
            named = {name: value for name, value in named.items() if value is not UNSET}
        named.update(injected)
        return (), named

    @property
    def names(self) -> tuple[str, ...]:
        """The names of what may be given, in their order."""
        return tuple(each.name for each in self._signature.parameters)

    def foreign(self, names: Iterable[str]) -> set[str]:
        """Return those names that are no parameter's. There are none for a function that takes any (``**more``)."""
        return set() if self._takes_any_name else set(names) - self._names

    # --- binding ----------------------------------------------------------------------------------------------------

    def _unusual(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Arguments:
        try:
            bound = self._fields(**self._binder.bind(*args, **kwargs).arguments)
            self._check_extra_names(bound)
        except (TypeError, ValueError) as error:
            raise self._misbound(args, kwargs, error) from None
        return bound

    def _misbound(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], error: Exception) -> InvalidArgumentsError:
        given_by_worker = [each.name for each in self._signature.injected if each.name in kwargs]
        if given_by_worker:
            reason = f"`{given_by_worker[0]}` is given by the worker"
            return InvalidArgumentsError(self._task, reason, parameter=given_by_worker[0])
        try:
            self._binder.bind(*args, **kwargs)  # says what is wrong in Python's own words
        except TypeError as better:
            error = better
        return self._refused(str(error))

    def _check_extra_names(self, arguments: Arguments) -> None:
        """Raise `ValueError` when ``**more`` holds the name of another parameter: the call would have two for it."""
        for each in self._signature.parameters:
            extra = getattr(arguments, each.name) if each.kind is Declared.VAR_KEYWORD else UNSET
            if extra is UNSET:
                continue
            for other in self._signature.all:
                if other.name in extra and other.kind not in _SPECIAL_KINDS:
                    raise ValueError(f"it has `{other.name}`, which is another parameter - at `$.{each.name}`")

    def _unusual_call(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        by_position = (
            _POSITIONAL_KINDS
            if any(_has_var_args(each, arguments) for each in self._signature.all)
            else _POSITIONAL_KINDS[:1]
        )
        for each in self._signature.all:
            value: Any = injected[each.name] if isinstance(each, InjectedParameter) else getattr(arguments, each.name)
            if each.kind in by_position:
                args.append(each.default if value is UNSET and isinstance(each, PayloadParameter) else value)
            elif value is UNSET:
                continue
            elif each.kind is Declared.VAR_POSITIONAL:
                args.extend(value)
            elif each.kind is Declared.VAR_KEYWORD:
                kwargs.update(value)
            else:
                kwargs[each.name] = value
        return tuple(args), kwargs

    # --- refusing ---------------------------------------------------------------------------------------------------

    def _difference(self, given: Arguments, arrived: Arguments) -> str | None:
        pairs = ((name, getattr(given, name), getattr(arrived, name)) for name in given.__struct_fields__)
        found = (find_difference(one, other, f"$.{name}") for name, one, other in pairs if one is not UNSET)
        return next((each for each in found if each is not None), None)

    def _unencodable(self, given: Arguments, error: Exception) -> InvalidArgumentsError:
        for name in given.__struct_fields__:
            try:
                self._encode({name: getattr(given, name)})
            except Exception as error_of_one:
                return self._refused(f"{describe_codec_error(error_of_one)} - at `$.{name}`")
        return self._refused(describe_codec_error(error))

    def _named(self, sentence: str) -> str:
        """Return a sentence with the names of classes. What is no object at all has none but the task's."""
        return name_expected_class(sentence, self._fields) if "`$." in sentence else sentence

    def _refused(self, sentence: str, given: Arguments | None = None) -> InvalidArgumentsError:
        parameter = _find_parameter(sentence)
        value = getattr(given, parameter, UNSET) if parameter is not None else UNSET
        if self._encoding == "json" and contains_non_finite(value):
            sentence += '; NaN and infinities have no form in JSON, declare the task with `encoding="msgpack"`'
        elif parameter is not None and value is not UNSET:
            sentence = name_actual_class(sentence, parameter, value)
        for each in self._signature.parameters:
            if each.name in _CONTEXT_NAMES and each.hint is Any:  # mostly it was meant for the worker to give
                sentence += f"; hint `{each.name}` with `Context`, and the worker gives it"
        return InvalidArgumentsError(self._task, sentence, parameter=parameter)


def _build_struct(task: str, parameters: tuple[PayloadParameter, ...]) -> type[Arguments]:
    """Make the class of a task's arguments: those that may be given by position, and the others below them."""
    by_position = [_struct_field(each) for each in parameters if each.kind in _POSITIONAL_KINDS]
    by_name = [_struct_field(each) for each in parameters if each.kind not in _POSITIONAL_KINDS]
    base = msgspec.defstruct(task, by_position, forbid_unknown_fields=True, gc=False)
    if not by_name:
        return base
    return msgspec.defstruct(task, by_name, bases=(base,), kw_only=True, forbid_unknown_fields=True, gc=False)


def _struct_field(parameter: PayloadParameter) -> tuple[str, Any] | tuple[str, Any, Any]:
    if parameter.is_optional:
        return parameter.name, Union[parameter.hint, UnsetType], UNSET  # noqa: UP007 - made at run time
    return parameter.name, parameter.hint


def _build_binder(parameters: tuple[PayloadParameter, ...]) -> inspect.Signature:
    """Return what binds arguments as Python does, for unusual functions and for its sentences."""
    return inspect.Signature(
        [
            Declared(each.name, each.kind, default=each.default if each.has_default else Declared.empty)
            for each in parameters
        ]
    )


def _has_var_args(each: PayloadParameter | InjectedParameter, arguments: Arguments) -> bool:
    return each.kind is Declared.VAR_POSITIONAL and getattr(arguments, each.name) is not UNSET


def _contains_time(hint: object) -> bool:
    """Say whether a value may hold a time of day: its zone is lost without a date, and `==` does not see it."""
    return any(isinstance(each, TimeType) for each in walk_types(type_info(hint)))


def _find_parameter(sentence: str) -> str | None:
    """Return the parameter that a sentence of msgspec, of Python or of ours is about."""
    found = _PATH.search(sentence) or _NAMED.search(sentence)
    return None if found is None else next(each for each in found.groups() if each is not None)
