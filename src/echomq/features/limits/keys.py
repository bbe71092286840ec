"""Translate between the key of a `Limit`, as an operator names it, and the name of its limiter. No I/O.

A limiter's name has a hash of the key's typed value, so the text `42` only finds the right limiter once it is known
whether the argument is an integer or a string. A `KeySchema` says so. Workers publish the schemas of their tasks, for
the commands and dashboards that do not import the application.
"""

import base64
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Self, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec

from echomq._redaction import REDACTED, Redactor
from echomq._utils.paths import get_path
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.tasks.options.limit import Limit, hash_limiter, limiter_name, normalize_id
from echomq.errors import DecodeError, InvalidOptionError
from echomq.protocol.declarations.calls import digest
from echomq.protocol.declarations.records import Declared
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, lane_name
from echomq.serialization.codecs import InvalidValueError
from echomq.serialization.encryption import Keyring
from echomq.serialization.envelope import MAX_DISPLAYED_BYTES, decode_envelope
from echomq.serialization.secrets import redactor_for
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec, decode_stored_arguments

_ANY: Final = "any"
_UNANNOTATED: Final = "unannotated"
_JSON_TYPES: Final = ("bool", "dict", "float", "int", "list", "nonetype", "str")
_PARSERS: Final[Mapping[str, Callable[[str], object]]] = {"int": int, "uuid": UUID, "str": str}
_SAMPLE_DIGEST: Final = "0" * 24


class PausedKey(msgspec.Struct, frozen=True, kw_only=True):
    """A key of a `Limit` whose jobs may not start.

    Attributes:
        key_id: Identifies the key in its queue. It starts with the name of the limit, and has a hash of the key.
        limit: The name of the limit, which is normally that of the task.
        key: The key's values by their names in `Limit.key`. The server only stores the hash, so these come from a job
            of the key. None if there is no such job, or if neither this process nor a worker knows its task.
        lane: The lane, if the limit is `per_lane`.
        until_ms: When the pause ends, in Unix milliseconds on the server clock. None if it lasts until it is resumed.
        paused_by: The job that has asked for the pause by raising `RateLimited`, or None if an operator has.
        blocked: The number of jobs that wait for the key, among those that a worker has tried to start.
    """

    key_id: str
    limit: str
    key: Mapping[str, Any] | None
    lane: str | None
    until_ms: int | None
    paused_by: JobId | None
    blocked: int


class PausedKeyPage(msgspec.Struct, frozen=True):
    """A page of paused keys.

    Attributes:
        total: The number of paused keys in the queue.
        keys: The keys whose pause ends first come first.
        cursor: Pass it to get the next page. None on the last page.
    """

    total: int
    keys: list[PausedKey]
    cursor: str | None


class KeySchema(msgspec.Struct, frozen=True, kw_only=True):
    """What it takes to name the limiters of a task.

    Attributes:
        name: The name of the limit.
        parts: For each path in `Limit.key`, the names of the types that its value can have, in lower case.
            If the annotation is not enforced, "any" is among them, and the others only settle ambiguous text.
            With "unannotated", the value goes through `normalize_id`.
        sample_hash: What the task's encryption keys make of a fixed digest, to detect a client with other keys.
    """

    name: str
    queue: str
    per_lane: bool
    parts: tuple[tuple[str, tuple[str, ...]], ...]
    sample_hash: str

    @classmethod
    def of(cls, definition: TaskDefinition) -> Self | None:
        """Return the schema of a task, or None if the task has no limit."""
        if (limit := definition.limit) is None:
            return None
        return cls(
            name=limit.name or definition.name,
            queue=definition.queue,
            per_lane=limit.per_lane,
            parts=tuple((".".join(path), tuple(sorted(_find_types(definition, path)))) for path in limit.paths),
            sample_hash=definition.get_keyring().hash(_SAMPLE_DIGEST),
        )

    @classmethod
    def decode(cls, text: str) -> Self | None:
        """Return the schema that `declare_key_schema` has encoded, or None if the text is something else."""
        with suppress(ValueError, msgspec.MsgspecError):
            return msgspec.json.decode(base64.b64decode(text), type=cls)
        return None

    def parse(self, key: object) -> dict[str, object]:
        """Return the typed values of a key by path. A list has one value for each part of the key."""
        values = key if isinstance(key, list) or (isinstance(key, tuple) and len(self.parts) > 1) else [key]
        if len(values) != len(self.parts):
            raise InvalidOptionError("key", key, f"one value for each of {', '.join(dict(self.parts))}")
        return {path: _parse_part(path, types, value) for (path, types), value in zip(self.parts, values, strict=True)}

    def name_limiter(
        self, values: Mapping[str, object], lane: LaneName | None, types: TypeRegistry, keyring: Keyring
    ) -> tuple[str, str]:
        """Return the name of the limiter for the result of `parse`, without and with encryption."""
        if self.per_lane and lane is None:
            hint = "To name the jobs without a lane, pass an empty lane."
            raise InvalidOptionError("lane", lane, f"set, because the limit {self.name} is `per_lane`", hint=hint)
        if lane is not None and not self.per_lane:
            raise InvalidOptionError("lane", lane, f"omitted, because all lanes share the keys of {self.name}")
        # While encryption is being turned on or off, a hash is a pair, and either half finds the limiter.
        if not {*self.sample_hash.split("+")} & {*keyring.hash(_SAMPLE_DIGEST).split("+")}:
            expected = "the same as for the workers, because the keys of limits are hashed with them"
            raise InvalidOptionError("ECHOMQ_ENCRYPTION_KEYS", [*keyring.key_ids], expected)
        try:
            key = msgspec.msgpack.encode([*map(ValueCodec(Any, "json", types).canonicalize, values.values())])
        except InvalidValueError as error:
            raise InvalidOptionError(
                "key", [*values.values()], "a value that a job can have", hint=str(error)
            ) from None
        limit = Limit(concurrency=1, key=[*values], per_lane=self.per_lane)
        plain = limiter_name(limit, self.name, None if lane is None or lane == "" else lane_name(lane), key)
        return plain, hash_limiter(keyring, plain)

    def read(self, payload: bytes | None, redactor: Redactor | None) -> dict[str, Any] | None:
        """Return the key of a job, or None if its payload is unreadable or leaves a part of the key to a default."""
        try:
            envelope, encoding = decode_envelope(payload)
            arguments = decode_stored_arguments(envelope.arguments(encoding, max_bytes=MAX_DISPLAYED_BYTES), encoding)
        except DecodeError, msgspec.MsgspecError, ValueError, RecursionError:
            return None
        paths = {path: tuple(path.split(".")) for path, _ in self.parts}
        if any(get_path(arguments, path, msgspec.UNSET) is msgspec.UNSET for path in paths.values()):
            return None
        if redactor is not None:
            arguments = redactor_for(payload, redactor).arguments(envelope.task, arguments)
        return {name: get_path(arguments, path, REDACTED) for name, path in paths.items()}


def declare_key_schema(task: str, schema: KeySchema | None = None) -> Declared:
    """Return the declaration that publishes a task's schema, or that reads it if `schema` is None."""
    encoded = base64.b64encode(msgspec.json.encode(schema)).decode()
    return Declared(f"key {task}", digest([encoded]), encoded)


def _find_types(definition: TaskDefinition, path: Sequence[str]) -> set[str]:
    """Return the names of the types that one part of a task's key can have."""
    schema, codec = definition.schema, ValueCodec(Any, "json", definition.schema.types)
    marks = {_UNANNOTATED} if definition.find_unannotated(path) else set()
    if definition.wrapped is not None:  # Django passes plain JSON, whatever the annotation says.
        names = {"int", "str"} & {*_name_types(definition.wrapped, path[1:], codec)}
        return {*names, _ANY} if names else {*_JSON_TYPES, *marks}
    hints = {param.name: param.hint for param in schema.signature.parameters}
    names = {*_name_types(hints.get(path[0], Any), path[1:], codec), *marks}
    return {*names, _ANY} if schema.is_lenient else names


def _name_types(hint: Any, path: Sequence[str], codec: ValueCodec) -> Iterator[str]:
    """Yield the names of the types that an annotation allows at a path below it."""
    origin, args = get_origin(hint), get_args(hint)
    if (alias := getattr(hint, "__supertype__", None) or getattr(hint, "__value__", None)) is not None:
        yield from _name_types(alias, path, codec)  # A `NewType` or a `type` statement
    elif origin in (Annotated, Union, UnionType):
        for member in args[:1] if origin is Annotated else args:
            yield from _name_types(member, path, codec)
    elif hint is NoneType:
        yield from () if path else ("nonetype",)
    elif path:
        yield from _name_types(_find_field(hint, path[0]), path[1:], codec)
    elif origin is Literal or (isinstance(hint, type) and issubclass(hint, Enum)):
        for member in args or hint:
            value = getattr(member, "value", member)
            is_plain = codec.canonicalize(value) == codec.canonicalize(member)
            yield from {_name_type(type(member)), _name_type(type(value if is_plain else member))}
    else:
        cls = origin or hint
        yield _name_type(cls) if isinstance(cls, type) and cls not in (Any, object) else _ANY


def _find_field(hint: Any, name: str) -> Any:
    """Return the annotation of a mapping's values or of a class's field, or `Any` if it is unknown."""
    if get_origin(hint) in (dict, Mapping) and get_args(hint):
        return get_args(hint)[-1]
    with suppress(NameError, TypeError):
        return get_type_hints(hint).get(name, Any)
    return Any


def _name_type(cls: type) -> str:
    name = cls.__name__.lower()
    return "str" if name == "emailstr" else name  # The values of Pydantic's `EmailStr` are plain strings.


def _parse_part(path: str, types: Sequence[str], value: object) -> object:
    """Convert text to the type of an argument, and check the type of any other value."""
    normalize: Callable[[object], object] = normalize_id if _UNANNOTATED in types else lambda value: value
    if type(value) is not str:
        if _ANY in types or _name_type(type(value)) in types:
            return normalize(value)
        raise InvalidOptionError("key", value, f"of the type of `{path}` ({' or '.join(types)})")
    parsers = {name: parse for name, parse in _PARSERS.items() if name in types or _ANY in types}
    if not parsers:
        hint = "Pass the value itself, from Python."
        raise InvalidOptionError("key", value, f"of the type of `{path}` ({' or '.join(types)})", hint=hint)
    prefix, has_prefix, text = value.partition(":")
    if len(parsers) > 1 and has_prefix and prefix in parsers:
        parsers = {prefix: parsers[prefix]}
    else:
        text = value
    readings = {}
    for name, parse in parsers.items():
        with suppress(ValueError):
            readings[name] = normalize(parse(text))
    if not readings:
        raise InvalidOptionError("key", value, f"a valid {' or '.join(parsers)}, like `{path}`")
    readings = {name: reading for name, reading in readings.items() if name in types} or readings
    if len({*readings.values()}) > 1:
        choices = " or ".join(f"{name}:{text:.40}" for name in readings)
        raise InvalidOptionError("key", value, f"written as {choices}, because `{path}` can have several types")
    return readings.popitem()[1]
