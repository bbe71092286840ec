"""`Secret`: find the parameters that are declared secret, and their values in a job.

A task declares a secret with an annotation such as `code: Secret[str]`. Logs, the dashboard and the CLI hide the values
of such parameters. The CLI has no task definitions, so a job's payload lists the *path* of each secret: `code` for
the argument of that name, or `*.1` for the second positional argument. `redactor_for` reads the values at those paths,
so that they can also be hidden where they appear in other text, such as an error message.

A completed job has no use for its secrets, so `remove_secrets` keeps them out of the history. A parameter with a name
such as `password` gets a path without being declared (see `credentials.py`).
"""

import inspect
import re
import sys
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from inspect import Parameter
from itertools import islice, pairwise
from typing import Annotated, Any, Final, TypeVar

import msgspec

from echomq._redaction import (
    ALL_ARGUMENTS,
    MAX_SECRET_VALUES,
    NO_SECRETS,
    UNREAD_SECRET,
    Redactor,
    SecretValues,
    hide_paths,
    is_sensitive,
    select_secrets,
)
from echomq._utils.introspection import get_annotations, get_signature
from echomq._utils.paths import get_path
from echomq.errors import DecodeError, InvalidOptionError
from echomq.serialization.codecs import Encoding, InvalidValueError, encode, split_map
from echomq.serialization.credentials import drop_credentials, is_credential, is_flag
from echomq.serialization.envelope import MAX_DISPLAYED_BYTES, MAX_VERSION, decode_envelope, peek_task_name
from echomq.serialization.hints import UnsupportedHintError, is_undefined, resolve_hint
from echomq.serialization.models import is_pydantic_model
from echomq.serialization.roundtrip import field_names
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec, decode_stored_arguments, decode_stored_value

T = TypeVar("T")


class _SecretMarker:
    pass


Secret = Annotated[T, _SecretMarker]
"""Declares that an argument of a task must not be shown. Type checkers and the task see `Secret[str]` as `str`.

An argument is hidden as a whole if `Secret` occurs anywhere in its type, including the fields of a class.

Example:
    ```py
    @app.task
    def unlock(card_id: int, code: Secret[str]) -> None: ...
    ```
"""

NOT_A_PARAMETER: Final = "contains a `Secret`, but only the arguments of a task can be hidden. Use the secret's id."

_IN_SOURCE: Final = re.compile(r"\bSecret\[")
_BY_POSITION: Final = re.compile(r"\*|(\*|args)\.\d+")
_MAX_TYPES: Final = 10_000
_MAX_SEARCHED_BYTES: Final = 128 * 1024  # Searching can take a second per MB.
_MAX_SPLIT_DEPTH: Final = 4
_MAX_CREDENTIAL_PATHS: Final = 10


def is_secret(hint: object) -> bool:
    """Return whether an annotation is itself a `Secret[...]`."""
    return typing.get_origin(hint) is Annotated and any(item is _SecretMarker for item in typing.get_args(hint))


def has_secret(hint: object) -> bool:
    """Return whether `Secret` occurs anywhere in a resolved annotation."""
    return any(map(is_secret, _walk(hint)))


def find_secret_parameters(
    function: Callable[..., object], skipped: Sequence[str] = (), *, with_wrappers: bool = True
) -> frozenset[str]:
    """Return the parameters whose type contains a `Secret`, or a wrapper such as pydantic's `SecretStr`."""
    inner, names = inspect.unwrap(function), get_signature(function).parameters
    return frozenset(
        name
        for name, annotation in get_annotations(inner).items()
        if name in names
        and name not in skipped
        and any(
            is_secret(part) or (with_wrappers and _is_wrapper(part))
            for part in _walk(_resolve(annotation, getattr(inner, "__globals__", {})))
        )
    )


def check_registered_class(cls: object) -> None:
    """Raise `InvalidOptionError` for a class whose secret could be passed where no annotation declares it."""
    if has_secret(cls):
        hint = "A registered class can be passed without an annotation. Use `Secret[...]` on the parameter instead."
        raise InvalidOptionError("cls", cls, "a class without `Secret` fields", hint=hint)


def stored_paths(
    parameters: Iterable[tuple[str, Any]], secret: frozenset[str], *, args: str = "*", kwargs: str = ""
) -> tuple[str, ...]:
    """Return each path at which a secret or a credential can be stored, whether it is passed by name or by position.

    `parameters` are pairs of a name and an `inspect.Parameter` kind. `args` and `kwargs` are the paths under which
    positional and keyword arguments are stored. The path by position directly follows the path by name.
    """
    paths = []
    for position, (name, kind) in enumerate(parameters):
        if name not in secret and not is_credential(name):
            continue
        if kind is Parameter.VAR_POSITIONAL:
            paths.append(args)
        elif kind is Parameter.VAR_KEYWORD:
            paths.append(kwargs or ALL_ARGUMENTS)
        if kind in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            paths.append(f"{kwargs}.{name}" if kwargs else name)
        if kind in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.POSITIONAL_ONLY):
            paths.append(f"{args}.{position}")
    return tuple(paths)


def read_secrets(payload: bytes | None, declared: Sequence[str] = ()) -> tuple[tuple[str, ...], list[object]]:
    """Return the paths that a payload lists or its task has `declared`, and the values at those paths."""
    paths = tuple(declared)
    if payload and (paths or payload.find(b"secrets") >= 0):
        with suppress(DecodeError, msgspec.MsgspecError, ValueError, RecursionError):
            envelope, encoding = decode_envelope(payload)
            if paths := (*paths, *(envelope.secrets or ())):
                stored = split_map(encoding, envelope.arguments(encoding))
                declared_names = {path.partition(".")[0] for path in paths}
                names = stored.keys() if ALL_ARGUMENTS in paths else stored.keys() & declared_names
                if sum(len(stored[name]) for name in names) > MAX_DISPLAYED_BYTES:
                    # The secrets are too large to decode. The placeholder tells the redactor that it lacks them.
                    return paths, [UNREAD_SECRET]
                arguments = {name: decode_stored_value(stored[name], encoding) for name in names}
                return paths, list_secret_parts(select_secrets(arguments, paths))
    return paths, []


def redactor_for(payload: bytes | None, redactor: Redactor) -> Redactor:
    """Return a redactor that knows the secrets of the job or schedule with this payload."""
    find = redactor.find_declared
    paths, values = read_secrets(payload, find(task) if find and (task := peek_task_name(payload)) else ())
    withheld = find_withheld(payload) if paths else ()
    secrets = NO_SECRETS if withheld else SecretValues(values)
    return redactor.for_job(paths, secrets, partial(read_inputs, [payload]), withheld)


def remove_secrets(payload: bytes, declared: Sequence[str], secrets: SecretValues, *, in_result: bool) -> bytes | None:
    """Return a completed job's payload without its secrets, or None if it cannot be rewritten.

    The payload gets the highest version, so that no worker of any release runs it with a placeholder as an argument.

    Args:
        payload: The job's payload.
        declared: The paths of the task's secret parameters, which the job's producer may not have listed.
        secrets: The values to hide in the other arguments and in the headers.
        in_result: Whether the job's result quotes a secret.
    """
    with suppress(DecodeError, InvalidValueError, msgspec.MsgspecError, ValueError, RecursionError):
        envelope, encoding = decode_envelope(payload)
        paths = [*dict.fromkeys([*declared, *(envelope.secrets or ())])]
        stored = split_map(encoding, envelope.arguments(encoding, max_bytes=MAX_DISPLAYED_BYTES))
        arguments = {name: decode_stored_value(value, encoding) for name, value in stored.items()}
        kept, credentials = drop_credentials(arguments)
        if not ((passed := _name_secrets(arguments, paths)) or credentials):
            return payload
        paths += islice((path for path in credentials if path not in passed), _MAX_CREDENTIAL_PATHS)
        for name, value in hide_paths(kept, passed).items():
            if (hidden := secrets.hide(value)) != arguments[name]:
                stored[name] = msgspec.Raw(ValueCodec(Any, encoding, TypeRegistry()).encode(hidden))
        fields: dict[str, object] = {**split_map(encoding, payload), "args": stored, "secrets": paths, "v": MAX_VERSION}
        fields.pop("compression", None)
        fields["withheld"] = ["output", "result"] if in_result else ["output"]
        if envelope.headers:
            fields["headers"] = {name: secrets.hide(text) for name, text in envelope.headers.items()}
        if envelope.workflow:  # The result of the previous node is among the arguments too.
            fields["workflow"] = msgspec.structs.replace(envelope.workflow, previous=None)
        return encode(encoding, fields)
    return None


def _name_secrets(arguments: Mapping[str, object], paths: Sequence[str]) -> dict[str, str]:
    """Return the paths that have something to remove, each with the same argument's path by name if that is known."""
    names = {}
    for previous, path in pairwise(["*", *paths]):
        name = previous if _BY_POSITION.fullmatch(path) and not _BY_POSITION.fullmatch(previous) else path
        # The path of a declared secret has up to two levels, and that of a credential has any number.
        if (value := select_secrets(arguments, [path])[0]) is None:
            value = get_path(arguments, tuple(path.split(".")))
        is_switch = is_flag(value) and is_credential(name.rpartition(".")[2])  # Such as `reset_password`.
        if value not in (None, "") and not is_switch:
            names[path] = name
    return names


def name_removed_secrets(payload: bytes | None) -> list[str]:
    """Return the names of the arguments and fields that `remove_secrets` has removed from a payload."""
    with suppress(DecodeError, msgspec.MsgspecError, ValueError, RecursionError):
        envelope, encoding = decode_envelope(payload)
        arguments = decode_stored_arguments(envelope.arguments(encoding), encoding)
        return [name.removeprefix("kwargs.") for name in _name_secrets(arguments, envelope.secrets or ()).values()]
    return []


def find_withheld(payload: bytes | None) -> tuple[str, ...]:
    """Return the names of the data that must not be shown, which are only there if `remove_secrets` has removed any."""
    if payload and payload.find(b"withheld") >= 0:
        with suppress(DecodeError):
            return decode_envelope(payload)[0].withheld or ()
    return ()


def read_inputs(payloads: Sequence[bytes | None]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the headers and the arguments of jobs as people see them, each with the name of the task."""
    from echomq.serialization import celery_calls  # noqa: PLC0415 - producers have no use for it

    for payload in payloads:
        with suppress(DecodeError, msgspec.MsgspecError, ValueError, RecursionError):
            envelope, encoding = decode_envelope(payload)
            if envelope.headers:
                yield envelope.task, envelope.headers
            arguments = _decode_smallest(envelope.arguments(encoding), encoding, _MAX_SEARCHED_BYTES)
            call = {"message": "", **arguments}  # A large message has been left out.
            is_celery = celery_calls.is_celery_call(call)
            yield envelope.task, celery_calls.read_celery_arguments(call) if is_celery else arguments


def _decode_smallest(encoded: bytes | msgspec.Raw, encoding: Encoding, room: int, depth: int = 0) -> dict[str, Any]:
    """Decode as many values of a map as fit into `room` bytes, and any larger value whose name suggests a secret."""
    values: dict[str, Any] = {}
    for name, stored in sorted(split_map(encoding, encoded).items(), key=lambda item: len(item[1])):
        if len(stored) <= room:
            values[name] = decode_stored_value(stored, encoding)
            room -= len(name) + len(stored)
        elif is_sensitive(name):
            values[name] = (
                decode_stored_value(stored, encoding) if len(stored) <= MAX_DISPLAYED_BYTES else UNREAD_SECRET
            )
        elif room > 0 and depth < _MAX_SPLIT_DEPTH:
            with suppress(msgspec.ValidationError):  # It is not a map.
                values[name] = _decode_smallest(stored, encoding, room // 2, depth + 1)
                room //= 2
    return values


def list_secret_parts(value: object) -> list[object]:
    """Return the single values of a secret, such as the strings in a dict.

    The list ends one past `MAX_SECRET_VALUES`, which is enough for `SecretValues` to see that there are too many.
    """
    return [*islice(list_parts(value), MAX_SECRET_VALUES + 1)]


def list_parts(value: object) -> Iterator[object]:
    """Yield the strings, numbers and other single values that a value consists of."""
    stack: list[Any] = [value]
    seen: dict[int, object] = {}
    while stack:
        if id(part := stack.pop()) in seen:
            continue
        seen[id(part)] = part
        if isinstance(part, Mapping):
            # The key `$echomq` holds the name of a type, which is not part of the secret.
            stack.extend(item for key, item in part.items() if key != "$echomq")
        elif isinstance(part, list | tuple | set | frozenset):
            stack.extend(part)
        elif _is_wrapper(type(part)):
            stack.append(part.get_secret_value())
        elif (names := field_names(part)) is not None:
            stack.extend(getattr(part, name, None) for name in names)
        else:
            yield part


def _is_wrapper(cls: object) -> bool:
    return isinstance(cls, type) and not is_undefined(cls) and hasattr(cls, "get_secret_value")


def _resolve(annotation: object, namespace: dict[str, object]) -> object:
    """Resolve an annotation although `Secret`, or the class around it, may only be imported for type checkers."""
    source = annotation.__forward_arg__ if isinstance(annotation, typing.ForwardRef) else annotation
    if isinstance(source, str) and _IN_SOURCE.search(source):
        return Secret[object]
    try:
        return resolve_hint("", annotation, namespace, {"Secret": Secret})
    except UnsupportedHintError:  # Such as `ClassVar[int]`.
        return annotation


def _walk(hint: object) -> Iterator[object]:
    """Yield an annotation, and those of its type arguments, aliases and fields."""
    stack: list[Any] = [hint]
    seen: dict[int, object] = {}
    while stack and len(seen) < _MAX_TYPES:
        if id(part := stack.pop()) in seen or typing.get_origin(part) in (typing.Literal, typing.ClassVar):
            continue
        seen[id(part)] = part
        yield part
        if (origin := typing.get_origin(part)) is not None:
            stack += (origin, *typing.get_args(part)[: 1 if origin is Annotated else None])
        elif isinstance(part, typing.NewType):
            stack.append(part.__supertype__)
        elif type(part).__name__ == "TypeAliasType":
            with suppress(NameError):
                stack.append(part.__value__)
        elif is_pydantic_model(part) and part.__pydantic_complete__:
            stack += (field.rebuild_annotation() for field in part.model_fields.values())
        elif isinstance(part, type):
            for base in part.__mro__:
                if base.__module__.partition(".")[0] not in ("builtins", "msgspec", "pydantic", "typing"):
                    namespace = getattr(sys.modules.get(base.__module__), "__dict__", {})
                    stack += (_resolve(annotation, namespace) for annotation in get_annotations(base).values())
