"""Serialize and validate a task's arguments.

Arguments are stored like a Python call: keywords by name, and positional arguments in an array under `"*"`. A producer
that knows the signature names every argument that it can, so parameters can be reordered, or added with a default,
while jobs are queued. Omitted arguments are not stored; the function's default applies when the job runs.
For example, for `def add(x, y=1, *rest)`, `add(5)` is stored as `{"x": 5}`, and `add(5, 6, 7)` as `{"*": [5, 6, 7]}`.

Each task gets a generated `msgspec.Struct` with one field per parameter, which binds and decodes an ordinary call in
one step each, and encodes a call whose arguments are scalars. This is the fast path. Any other call, and any call that
fails there, is processed one argument at a time, which also gives precise errors. That includes values that need
*tags*: markers in the payload that record a type which the annotation does not imply.

The producer calls `ArgumentCodec.encode`, and the worker calls `decode` and `to_call_args`. The other methods serve
unique jobs, limits, upgrades and workflows. In a workflow, an argument is *open* if it is the result of another job,
and so has no value yet when the workflow is enqueued.
"""

import inspect
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from inspect import Parameter
from typing import Any, Final, NamedTuple, Union, get_args, get_origin

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import asdict, astuple

from echomq._utils.errors import SignatureMismatchError
from echomq._utils.introspection import name_arguments
from echomq._utils.paths import get_path
from echomq.engine.tasks.signature import SUPPLIED_HINT, InjectedParameter, PayloadParameter, TaskSignature
from echomq.errors import DecodeError, InvalidArgumentsError
from echomq.serialization.codecs import (
    Encoding,
    InvalidValueError,
    UnknownNameError,
    describe_codec_error,
    get_encoder,
    make_decoder,
    reraise_if_from_signal_handler,
    split_map,
)
from echomq.serialization.envelope import UsedFields
from echomq.serialization.hashing import MIN_CHECKED_BYTES
from echomq.serialization.hints import name_actual_class
from echomq.serialization.plain import COMPARABLE_CLASSES
from echomq.serialization.tags import TAG_KEY, TypeRegistry, find_tag
from echomq.serialization.used_fields import FieldCollector, find_dict_keys
from echomq.serialization.values import LenientCodec, RandomizedValueError, ValueCodec, Warn, decode_hook

Arguments = msgspec.Struct
"""Bound arguments: one field per parameter, `UNSET` where the argument was omitted."""

_POSITIONAL_KEY: Final = "*"
_POSITIONAL_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_COMPLEX_KINDS: Final = (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_FAST_CLASSES: Final = COMPARABLE_CLASSES | {UnsetType}
_CONTEXT_NAMES: Final = ("ctx", "context", "self")
_HIDDEN_REASON: Final = "the value is invalid or changes when serialized; the details are hidden because of a `Secret`"
_RANDOMIZED_HINT: Final = (
    "To encrypt job data, use `EchoMQ(encryption_keys=...)` instead of encrypting values yourself."
)
_PARAMETER_IN_TEXT: Final = re.compile(r"argument:? '(\w+)'$")


Normalizer = Callable[[tuple[str, ...], Any], object]
"""Given a path in the arguments and the value there, returns what stands for that value in a key."""


class OpenArgument(NamedTuple):
    """An argument that a workflow fills in later with a result. `key` is its stored name, or `*N` for position N."""

    key: str
    name: str
    hint: Any
    value: Any


class ArgumentCodec:
    """Encodes and decodes the arguments of one task. With `warn`, it accepts values of the wrong type.

    Attributes:
        has_classes: Whether an annotation contains a class such as a record, an enum or a model.
        injected: The parameters that the worker supplies.
    """

    __slots__ = (
        "_accepts_objects",
        "_binder",
        "_codecs",
        "_decode",
        "_decodes_at_once",
        "_dict_keys",
        "_encode",
        "_has_optional",
        "_is_simple",
        "_key_codec",
        "_keywords",
        "_may_have_slow_keys",
        "_names",
        "_positional",
        "_required",
        "_reserved",
        "_signature",
        "_split_array",
        "_split_map",
        "_struct",
        "_task",
        "_types",
        "_untyped",
        "_var_keyword",
        "_var_positional",
        "has_classes",
        "injected",
    )

    def __init__(
        self, task: str, signature: TaskSignature, encoding: Encoding, types: TypeRegistry, warn: Warn | None = None
    ) -> None:
        parameters = signature.parameters
        self.injected = signature.injected
        self._task = task
        self._signature = signature
        self._required = [param for param in parameters if not param.is_optional]

        def warn_of(name: str, problem: str) -> None:
            assert warn is not None
            warn(name, _HIDDEN_REASON if self._is_secret(name) else problem)

        self._codecs = {
            param.name: ValueCodec(param.hint, encoding, types)
            if warn is None
            else LenientCodec(param.hint, encoding, types, warn_of, param.name, can_mark=not param.is_variadic)
            for param in parameters
        }
        self._types = types
        self._dict_keys = {
            param.name: find_dict_keys(param.hint) for param in parameters if self._codecs[param.name].has_classes
        }
        # For upgrades, which see the arguments of an older version without their annotations.
        self._untyped = ValueCodec(Any, encoding, types)
        # The keys of unique jobs and limits are always derived from JSON. Equal arguments need equal keys, even if
        # another deployed release, or a producer that only knows the task's name, uses a different encoding.
        self._key_codec = self._untyped if encoding == "json" else ValueCodec(Any, "json", types)
        self._struct = _build_struct(task, parameters, self._codecs)
        self._binder = _build_binder(parameters)
        self._encode = get_encoder(encoding)
        self._decode = make_decoder(encoding, self._struct, decode_hook)
        self._split_map = make_decoder(encoding, dict[str, Raw])
        self._split_array = make_decoder(encoding, list[Raw])
        self.has_classes = any(codec.has_classes for codec in self._codecs.values())
        # Whether msgspec could mistake a tagged value for a dict or record, so that tags must avoid the fast path.
        self._accepts_objects = any(codec.accepts_objects for codec in self._codecs.values())
        # Whether a payload could have set or dict keys that are crafted to collide, which the slow path checks for.
        self._may_have_slow_keys = any(codec.may_have_slow_keys for codec in self._codecs.values())
        self._reserved = frozenset([*signature.supplied, *(param.name for param in self.injected)])
        self._names = self._reserved.union(self._codecs)
        self._positional = [param for param in parameters if param.kind in _POSITIONAL_KINDS]
        self._keywords = frozenset(param.name for param in parameters if param.kind not in _COMPLEX_KINDS)
        self._var_positional = next((p.name for p in parameters if p.kind is Parameter.VAR_POSITIONAL), None)
        self._var_keyword = next((p.name for p in parameters if p.kind is Parameter.VAR_KEYWORD), None)
        # A simple function can be called with keywords alone, which the fast path requires.
        self._is_simple = signature.accepts_keywords and not any(p.kind in _COMPLEX_KINDS for p in signature.all)
        self._decodes_at_once = self._is_simple and not any(codec.needs_own_decoding for codec in self._codecs.values())
        self._has_optional = any(param.is_optional for param in parameters)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the payload parameters, in order."""
        return tuple(self._codecs)

    def unknown_names(self, names: Iterable[str]) -> set[str]:
        """Return the keywords that the function does not accept."""
        return set() if self._var_keyword else set(names) - self._names

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[bytes, UsedFields]:
        """Serialize the arguments of a call, verify that the worker will get the same values, and list their fields.

        Raises:
            InvalidArgumentsError: The arguments do not match the signature or do not survive serialization.
        """
        if not self._is_simple:
            return self._encode_each(self._bind(args, kwargs))
        try:
            bound = self._struct(*args, **kwargs)
        except TypeError as error:
            reraise_if_from_signal_handler(error)
            return self._encode_each(self._bind(args, kwargs))
        try:
            if _FAST_CLASSES.issuperset(map(type, astuple(bound))):
                encoded = self._encode(bound)
                if self._decode(encoded) == bound and not (self._accepts_objects and find_tag(encoded)):
                    return encoded, ()
        except Exception as error:
            reraise_if_from_signal_handler(error)
        return self._encode_each({name: value for name, value in asdict(bound).items() if value is not UNSET})

    def fill_missing(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], value: object
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Pass `value`, the previous result in a chain, for the first required parameter if the call lacks one."""
        required = [param for param in self._required if param.name not in kwargs] if kwargs else self._required
        positional = [param for param in required if param.kind in _POSITIONAL_KINDS]
        # Prepend the value if positional arguments are missing, and either the caller has passed some by position or
        # the first parameter is positional-only. Otherwise pass the value by keyword.
        if len(args) < len(positional) and (args or positional[0].name not in self._keywords):
            return (value, *args), kwargs
        missing = required[min(len(args), len(positional)) :]
        return args, {missing[0].name: value, **kwargs} if missing else kwargs

    def encode_partial(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], is_open: Callable[[object], bool]
    ) -> tuple[bytes, UsedFields, list[OpenArgument]]:
        """Like `encode`, but store null for each open argument, and also return those arguments.

        `fill_arguments` replaces the nulls once the results are known.
        """
        hints = {param.name: param.hint for param in self._signature.parameters}
        arguments = self._bind(args, kwargs)
        fields = FieldCollector(self._types) if self.has_classes or self._types.by_class else None
        variadic, keywords = self._var_positional or "", self._var_keyword or ""
        # Any single value of `*args` or `**kwargs` can be open, but their codecs only encode whole containers. So wrap
        # each value in a list or dict of its own, encode that, and take the encoded value out again.
        rest = [
            OpenArgument("", f"*{variadic}", _item_hint(hints[variadic]), item)
            if is_open(item)
            else self._split_array(self._encode_value(variadic, [item], fields))[0]
            for item in arguments.pop(variadic, ())
        ]
        extra = {
            key: OpenArgument(key, key, _item_hint(hints[keywords]), item)
            if is_open(item)
            else self._split_map(self._encode_value(keywords, {key: item}, fields))[key]
            for key, item in arguments.pop(keywords, {}).items()
        }
        named = {
            name: OpenArgument(name, name, hints[name], value)
            if is_open(value)
            else self._encode_value(name, value, fields)
            for name, value in arguments.items()
        }
        stored = self._arrange(named, rest, extra)
        found = [value for value in stored.values() if isinstance(value, OpenArgument)]
        stored.update({argument.key: None for argument in found})
        for position, value in enumerate(positional := stored.get(_POSITIONAL_KEY, [])):
            if isinstance(value, OpenArgument):
                found.append(value._replace(key=f"{_POSITIONAL_KEY}{position}"))
                positional[position] = None
        return self._encode(stored), fields.list_used() if fields else (), found

    def decode(self, encoded: bytes | Raw) -> Arguments:
        """Deserialize and validate stored arguments.

        Raises:
            SignatureMismatchError: The arguments appear to be meant for another deployed release of the task.
            DecodeError: The arguments are invalid.
        """
        needs_check = self._may_have_slow_keys and len(encoded) >= MIN_CHECKED_BYTES
        if self._decodes_at_once and not needs_check and not (self._accepts_objects and find_tag(encoded)):
            try:
                arguments: Arguments = self._decode(encoded)
            except Exception as error:
                reraise_if_from_signal_handler(error)
            else:
                return arguments
        return self._decode_each(encoded, ())

    def decode_input(self, encoded: bytes | Raw, result_keys: Iterable[str]) -> Arguments:
        """Like `decode`, for arguments that were never instances, and so keep what `__post_init__` makes of them.

        `result_keys` names the open arguments by `OpenArgument.key`. Those are results, which were instances.
        """
        if not self.has_classes:
            return self.decode(encoded)
        return self._decode_each(encoded, self._codecs.keys() - map(self._parameter_of, result_keys))

    def decode_used(self, encoded: bytes | Raw, used: UsedFields, result_keys: Iterable[str] | None) -> Arguments:
        """Like `decode`, but raise `SignatureMismatchError` instead of dropping a field that the producer has used.

        With `result_keys`, the arguments are decoded as by `decode_input`.
        """
        try:
            arguments = self.decode(encoded) if result_keys is None else self.decode_input(encoded, result_keys)
        except DecodeError as error:
            # A named tuple is stored as an array, whose unknown fields msgspec rejects instead of dropping them.
            has_array = any(name.isdigit() for _, _, names in used for name in names)
            if has_array and str(error.__context__).startswith("Expected `array` of length"):
                raise SignatureMismatchError(self._task, error.reason, parameter=error.parameter) from None
            raise
        known = FieldCollector(self._types, is_reader=True)
        for name, value in asdict(arguments).items():
            if type(value) not in _FAST_CLASSES:
                known.add(name, value, self._dict_keys.get(name, frozenset()))
        if (unknown := known.find_unknown(used)) is not None:
            raise SignatureMismatchError(self._task, f"unknown field {unknown!r:.200}")
        return arguments

    def _parameter_of(self, key: str) -> str | None:
        if not key.startswith(_POSITIONAL_KEY):
            return key if key in self._keywords else self._var_keyword
        by_key = {f"{_POSITIONAL_KEY}{index}": param.name for index, param in enumerate(self._positional)}
        return by_key.get(key, self._var_positional)

    def _decode_each(self, encoded: bytes | Raw, inputs: Container[str]) -> Arguments:
        values = {
            name: self._decode_value(name, raw, self._codecs[name], is_input=name in inputs)
            for name, raw in self._assign(self._split(encoded)).items()
        }
        for param in self._signature.parameters:
            if not param.is_optional and param.name not in values:
                raise SignatureMismatchError(self._task, f"missing argument `{param.name}`", parameter=param.name)
        return self._struct(**values)

    def normalize(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return any subset of a call's arguments by parameter name, as a worker would receive them.

        Raises:
            InvalidArgumentsError: An argument does not match the signature or does not survive serialization.
        """
        return {
            name: self._decode_value(name, self._encode_value(name, value), self._codecs[name])
            for name, value in self._bind(args, kwargs, is_partial=True).items()
        }

    def decode_untyped(self, encoded: bytes | Raw) -> dict[str, Any]:
        """Deserialize stored arguments to a dict for an upgrade, or raise `DecodeError`."""
        return {name: self._decode_value(name, raw, self._untyped) for name, raw in self._split(encoded).items()}

    def encode_untyped(self, arguments: dict[str, Any]) -> bytes:
        """Serialize upgraded arguments so that `decode` can validate them, or raise `DecodeError`."""
        try:
            return self._untyped.encode_unchecked(arguments)
        except InvalidValueError as error:
            raise DecodeError(self._task, error.describe()) from error.__cause__

    def canonicalize(self, encoded: bytes, names: Sequence[str] | None, normalize: Normalizer) -> bytes:
        """Return bytes that are the same for equal calls, considering all arguments or only the named ones.

        Arguments that equal their default are left out, so adding an optional parameter does not change the result.

        Raises:
            InvalidArgumentsError: The encoding of an argument is randomized.
        """
        arguments, parts = self.decode(encoded), {}
        for param in self._signature.parameters:
            value = getattr(arguments, param.name)
            if value is UNSET or (names is not None and param.name not in names):
                continue
            value = normalize((param.name,), value)
            key = self._to_key(param.name, value, "Leave it out with `Unique(by=[...])`, or pass `unique_key=`.")
            if not (param.has_default and self._is_default(param, key, normalize)):
                parts[param.name] = key
        return msgspec.msgpack.encode(sorted(parts.items()))

    def decode_some(self, encoded: bytes, names: Container[str]) -> Arguments:
        """Like `decode`, but only for the arguments in `names`. The others stay unset, so they may still be open."""
        return self._decode_only(self._assign(self._split(encoded)), names)

    def decode_known(self, encoded: bytes, open_names: Container[str]) -> Arguments:
        """Like `decode`, but leave unset the arguments that a workflow fills in later. See `OpenArgument.name`."""
        stored = {key: raw for key, raw in self._split(encoded).items() if key not in open_names}
        known = [name for name in self._codecs if name not in open_names and f"*{name}" not in open_names]
        return self._decode_only(self._assign(stored), known)

    def _decode_only(self, stored: Mapping[str, Any], names: Container[str]) -> Arguments:
        values: dict[str, object] = dict.fromkeys(self._codecs, UNSET)
        for name, raw in stored.items():
            if name in names:
                values[name] = self._decode_value(name, raw, self._codecs[name])
        return self._struct(**values)

    def by_name(self, arguments: Arguments) -> dict[str, Any]:
        """Return the arguments that are set, with `**kwargs` merged in, and `*args` in a list under `"*"`."""
        values = {name: value for name, value in asdict(arguments).items() if value is not UNSET}
        rest, extra = values.pop(self._var_positional or "", ()), values.pop(self._var_keyword or "", {})
        return values | name_arguments((), rest, extra)

    def select(self, arguments: Arguments, paths: Sequence[tuple[str, ...]], normalize: Normalizer) -> bytes:
        """Return the key of a task's `limit`: bytes that only depend on the values at paths such as `order.id`.

        Raises:
            InvalidArgumentsError: An argument has nothing at its path, or its encoding is randomized.
        """
        remedy = "Give the limit another `key`, such as an id."
        parts = [
            self._to_key(path[0], normalize(path, self.value_at(arguments, path, "key")), remedy) for path in paths
        ]
        return msgspec.msgpack.encode(parts)

    def value_at(self, arguments: Arguments, path: tuple[str, ...], option: str) -> object:
        """Return the value that an option of the task's `limit` names, or raise `InvalidArgumentsError`."""
        name, rest = path[0], path[1:]
        if (argument := getattr(arguments, name)) is UNSET:
            defaults = {param.name: param.default for param in self._signature.parameters if param.has_default}
            argument = defaults.get(name)
        if (value := get_path(argument, rest, UNSET)) is UNSET:
            reason = f"`{name}` has no `{'.'.join(rest)}`, which is the {option} of the task's limit"
            raise InvalidArgumentsError(self._task, reason, parameter=name)
        return value

    def check_repeatable(
        self, encoded: bytes, names: Iterable[str], derive: Callable[[bytes], object], remedy: str
    ) -> None:
        """Raise `InvalidArgumentsError` if a custom encoder gives different output each time, as encryption does.

        Each argument in `names` is encoded twice. `derive` computes something from an encoding, such as the job's tags,
        and must give the same result for both. `remedy` is the advice in the error message.
        """
        # A name that is not a parameter belongs to `**kwargs`, or is skipped if the function has none.
        for name in {name if name in self._codecs else self._var_keyword or "" for name in names} - {""}:
            if not self._codecs[name].may_use_custom_encoder(encoded):
                continue
            try:
                value = getattr(self.decode_some(encoded, [name]), name)
            except DecodeError:  # It is the placeholder for the result of another workflow node.
                continue
            if value is not UNSET and derive(self._encode_each({name: value})[0]) != derive(
                self._encode_each({name: value})[0]
            ):
                reason = f"`{name}` is encoded differently each time. {remedy} {_RANDOMIZED_HINT}"
                raise InvalidArgumentsError(self._task, reason, parameter=name)

    def _to_key(self, name: str, value: object, remedy: str) -> bytes:
        try:
            return self._key_codec.canonicalize(value)
        except RandomizedValueError as error:
            reason = f"`{name}` cannot be part of a key, because {error}. {remedy} {_RANDOMIZED_HINT}"
            raise InvalidArgumentsError(self._task, reason, parameter=name) from None

    def _is_secret(self, name: str) -> bool:
        return name in self._signature.secret_names

    def _is_default(self, param: PayloadParameter, key: bytes, normalize: Normalizer) -> bool:
        codec = self._codecs[param.name]
        try:
            # Encode and decode the default, so that it compares like a stored argument. For a `float`, 1 becomes 1.0.
            default = codec.decode(codec.encode(param.default))
            return self._key_codec.canonicalize(normalize((param.name,), default)) == key
        except InvalidValueError:
            return False

    def to_call_args(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for the function, given the value of each injected parameter by name."""
        if not self._is_simple:
            return self._complex_call_args(arguments, injected)
        kwargs = asdict(arguments)
        if self._has_optional:
            kwargs = {name: value for name, value in kwargs.items() if value is not UNSET}
        if injected:
            kwargs.update(injected)
        return (), kwargs

    # Encoding one argument at a time

    def _bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any], *, is_partial: bool = False) -> dict[str, Any]:
        for name in kwargs:
            if name in self._reserved:
                source = "supplied by a decorator" if name in self._signature.supplied else "injected by the worker"
                raise self._invalid_arguments(f"`{name}` is {source} and cannot be passed", name)
            if name in (_POSITIONAL_KEY, TAG_KEY):
                raise self._invalid_arguments(f"the keyword `{name}` is reserved", name)
        try:
            return (self._binder.bind_partial if is_partial else self._binder.bind)(*args, **kwargs).arguments
        except TypeError as error:
            reraise_if_from_signal_handler(error)
            reason = str(error)
        match = _PARAMETER_IN_TEXT.search(reason)
        if self._signature.is_decorated and reason.startswith("missing"):
            reason += f". {SUPPLIED_HINT}"
        raise self._invalid_arguments(reason, None if match is None else match[1])

    def _encode_each(self, arguments: Mapping[str, Any]) -> tuple[bytes, UsedFields]:
        fields = FieldCollector(self._types) if self.has_classes or self._types.by_class else None
        stored = {name: self._encode_value(name, value, fields) for name, value in arguments.items()}
        used = fields.list_used() if fields else ()
        if self._is_simple:
            return self._encode(stored), used
        rest = self._split_array(stored.pop(self._var_positional)) if self._var_positional in stored else []
        extra = self._split_map(stored.pop(self._var_keyword)) if self._var_keyword in stored else {}
        return self._encode(self._arrange(stored, rest, extra)), used

    def _arrange(self, stored: dict[str, Any], rest: list[Any], extra: dict[str, Any]) -> dict[str, Any]:
        """Combine the named arguments with `*args` and `**kwargs` in their stored form."""
        # Positional-only arguments go in the array. If `*args` has values, so do all arguments that precede them.
        unnamed = [p.name for p in self._positional if p.name in stored and (rest or p.name not in self._keywords)]
        positional = [*map(stored.pop, unnamed), *rest]
        return {_POSITIONAL_KEY: positional, **stored, **extra} if positional else stored | extra

    def _encode_value(self, name: str, value: Any, fields: FieldCollector | None = None) -> Raw:
        try:
            sent, encoded = self._codecs[name].collect_and_encode(
                list(value) if name == self._var_positional else value
            )
        except InvalidValueError as error:
            if self._is_secret(name):  # The reason and the cause can quote the value.
                raise self._invalid_arguments(_describe_hidden(name, error), name) from None
            if not error.path:
                error.reason = name_actual_class(error.reason, value)
            raise self._invalid_arguments(error.describe(f"$.{name}"), name) from error.__cause__
        if fields is not None and type(sent) not in _FAST_CLASSES:
            fields.add(name, sent, self._dict_keys.get(name, frozenset()))
        return Raw(encoded)

    def _invalid_arguments(self, reason: str, parameter: str | None) -> InvalidArgumentsError:
        for param in self._signature.parameters:
            if param.name in _CONTEXT_NAMES and param.hint is Any:
                reason += f" (to receive the job context, make `{param.name}: Context` the first parameter)"
        return InvalidArgumentsError(self._task, reason, parameter=parameter)

    # Decoding one argument at a time

    def _split(self, encoded: bytes | Raw) -> dict[str, Raw]:
        try:
            stored: dict[str, Raw] = self._split_map(encoded)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise DecodeError(self._task, describe_codec_error(error)) from error
        return stored

    def _assign(self, stored: dict[str, Raw]) -> dict[str, Any]:
        """Assign the stored arguments to parameters by Python's rules, leaving them encoded."""
        try:
            positional = self._split_array(stored.pop(_POSITIONAL_KEY)) if _POSITIONAL_KEY in stored else []
        except msgspec.DecodeError as error:
            raise DecodeError(self._task, f"{describe_codec_error(error)} - at `$.{_POSITIONAL_KEY}`") from error
        assigned: dict[str, Any] = {param.name: raw for param, raw in zip(self._positional, positional, strict=False)}
        if rest := positional[len(assigned) :]:
            if self._var_positional is None:
                problem = f"expected at most {len(assigned)} positional arguments, got {len(positional)}"
                raise SignatureMismatchError(self._task, problem)
            assigned[self._var_positional] = self._encode(rest)
        extra = {}
        for name, raw in stored.items():
            if name in self._reserved or name == TAG_KEY or (name in assigned and name in self._keywords):
                raise DecodeError(self._task, f"keyword `{name}` conflicts with another argument", parameter=name)
            if name in self._keywords:
                assigned[name] = raw
            elif self._var_keyword is not None:
                extra[name] = raw
            else:
                raise SignatureMismatchError(self._task, f"unknown argument {name!r:.100}", parameter=name[:100])
        if extra and self._var_keyword is not None:
            assigned[self._var_keyword] = self._encode(extra)
        return assigned

    def _decode_value(self, name: str, encoded: bytes | Raw, codec: ValueCodec, *, is_input: bool = False) -> Any:
        try:
            return codec.decode_input(encoded) if is_input else codec.decode(encoded)
        except InvalidValueError as error:
            error_class = SignatureMismatchError if isinstance(error, UnknownNameError) else DecodeError
            if self._is_secret(name):
                raise error_class(self._task, _describe_hidden(name, error), parameter=name) from None
            raise error_class(self._task, error.describe(f"$.{name}"), parameter=name) from error.__cause__

    def _complex_call_args(
        self, arguments: Arguments, injected: Mapping[str, object]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        # If *args has values, every parameter before it must be passed positionally.
        has_var_args = self._var_positional is not None and getattr(arguments, self._var_positional) is not UNSET
        is_positional = has_var_args or not self._signature.accepts_keywords
        positional_kinds = _POSITIONAL_KINDS if is_positional else (Parameter.POSITIONAL_ONLY,)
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


def fill_arguments(task: str, encoded: bytes | Raw, values: Mapping[str, object], encoding: Encoding) -> Raw:
    """Replace open arguments, which `values` names by `OpenArgument.key`. Raises `DecodeError`."""
    try:
        stored: dict[str, Any] = split_map(encoding, encoded)
        positional = make_decoder(encoding, list[Raw])(stored[_POSITIONAL_KEY]) if _POSITIONAL_KEY in stored else []
        for key, value in values.items():
            if key.startswith(_POSITIONAL_KEY):
                positional[int(key[1:])] = value
            else:
                stored[key] = value
    except (msgspec.DecodeError, ValueError, IndexError, RecursionError) as error:
        raise DecodeError(task, describe_codec_error(error)) from error
    return Raw(get_encoder(encoding)({**stored, _POSITIONAL_KEY: positional} if positional else stored))


def _describe_hidden(name: str, error: InvalidValueError) -> str:
    """Describe an error in a secret argument. The path ends before its first `[`, because dict keys may be secret."""
    return InvalidValueError(_HIDDEN_REASON, error.path.partition("[")[0]).describe(f"$.{name}")


def _item_hint(container: Any) -> Any:
    """Return the type of one value of `*args` or `**kwargs`."""
    return get_args(container)[-1] if get_origin(container) in (list, dict) else Any


def _build_struct(
    task: str, parameters: tuple[PayloadParameter, ...], codecs: Mapping[str, ValueCodec]
) -> type[Arguments]:
    def field(param: PayloadParameter) -> tuple[str, Any] | tuple[str, Any, Any]:
        hint = codecs[param.name].hint
        if param.is_optional:
            return param.name, Union[hint, UnsetType], UNSET  # noqa: UP007 - built at runtime
        return param.name, hint

    # `kw_only` applies to a whole class, so keyword-only fields need a subclass.
    positional = [field(param) for param in parameters if param.kind in _POSITIONAL_KINDS]
    keyword = [field(param) for param in parameters if param.kind not in _POSITIONAL_KINDS]
    base = msgspec.defstruct(task, positional, forbid_unknown_fields=True)
    if not keyword:
        return base
    return msgspec.defstruct(task, keyword, bases=(base,), kw_only=True, forbid_unknown_fields=True)


def _build_binder(parameters: tuple[PayloadParameter, ...]) -> inspect.Signature:
    return inspect.Signature(
        [
            Parameter(param.name, param.kind, default=param.default if param.has_default else Parameter.empty)
            for param in parameters
        ]
    )
