"""Find the *credentials* among a job's arguments: the values with a name such as `password` or `api_key`.

A credential is treated like a `Secret` without being declared: it is deleted when its job completes, after which the
job cannot be rerun. The list of names is therefore much shorter than the rules by which `_redaction.py` hides a value
from view, and lacks names such as `page_token` and `tenant_key`. docs/security.md repeats the list.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from echomq._redaction import REDACTED
from echomq._utils.validation import FLAGS
from echomq.errors import DecodeError
from echomq.serialization.codecs import Encoding
from echomq.serialization.envelope import MAX_DISPLAYED_BYTES, decode_envelope
from echomq.serialization.values import decode_stored_arguments

_ENDINGS: Final = (
    *("password", "passwd", "passphrase", "secret"),
    *("api_key", "access_key", "private_key", "secret_key"),
    *("api_token", "access_token", "auth_token", "refresh_token"),
)
_HEADER: Final = "authorization"  # Not an ending, because a `card_authorization` is only an id.
_ANY_ENDING: Final = "|".join(_ENDINGS).replace("_", "[_-]?")
_NAME: Final = re.compile(rf"(?!(?:is|has)[_-])[\w-]*(?:{_ANY_ENDING}|password\d)|{_HEADER}", re.IGNORECASE)

# A worker searches the payload of every job. For speed, this pattern starts with the literal text that ends a JSON key,
# and then looks back: first at two letters, and only then at each spelling, because a lookbehind has a fixed width.
_SPELLINGS: Final = sorted({name.replace("_", gap) for name in (*_ENDINGS, _HEADER) for gap in ("", "[_-]")})
_LAST_LETTERS: Final = "|".join(sorted({name[-2:] for name in _SPELLINGS}))
_LOOKBEHINDS: Final = "|".join(f'(?<={name}":)' for name in (*_SPELLINGS, r"password\d"))
_JSON_KEY: Final = re.compile(rf'":(?<=(?i:{_LAST_LETTERS}|d\d)":)(?i:{_LOOKBEHINDS})'.encode())
_LAST_WORDS: Final = frozenset(name.rpartition("_")[2].encode() for name in (*_ENDINGS, _HEADER))
_ANYWHERE: Final = re.compile(f"{_ANY_ENDING}|{_HEADER}".encode())


def is_credential(name: object) -> bool:
    """Return whether the name of a parameter or a field is on the list, in any style such as `X-Api-Key`."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def is_flag(value: object) -> bool:
    """Return whether a value only says yes or no, as `True`, `1` and `"true"` do."""
    return value in (0, 1) if isinstance(value, int) else isinstance(value, str) and value[:6].lower() in FLAGS


def may_have_credentials(payload: bytes) -> bool:
    """Return False if a quick search rules out that a payload has an argument or a field with a credential's name."""
    if payload[:1] == b"{" and payload.find(b"zlib") < 0:
        return _JSON_KEY.search(payload) is not None
    try:
        envelope, encoding = decode_envelope(payload)
        arguments = envelope.arguments(encoding)
    except DecodeError:
        return False
    return may_name_credentials(arguments, encoding)


def may_name_credentials(arguments: bytes | msgspec.Raw, encoding: Encoding) -> bool:
    """Like `may_have_credentials`, for encoded arguments."""
    if encoding == "json":
        return _JSON_KEY.search(arguments) is not None
    lower = bytes(arguments).lower()
    return any(map(lower.__contains__, _LAST_WORDS)) and _ANYWHERE.search(lower) is not None


def read_credentials(payload: bytes | None) -> list[object]:
    """Return the values that `drop_credentials` finds in a payload, unless its arguments are too large to decode."""
    if payload and may_have_credentials(payload):
        with suppress(DecodeError, msgspec.MsgspecError, ValueError, RecursionError):
            envelope, encoding = decode_envelope(payload)
            arguments = decode_stored_arguments(envelope.arguments(encoding, max_bytes=MAX_DISPLAYED_BYTES), encoding)
            return [*drop_credentials(arguments)[1].values()]
    return []


def drop_credentials(arguments: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, object]]:
    """Return the arguments with `REDACTED` in place of the credentials at any depth, and the credentials by path.

    Only text, bytes and numbers count. A flag such as `reset_password=True` stays, and so does a schema that describes
    a field called `password`.
    """
    found: dict[str, object] = {}

    def drop(path: str, name: object, value: Any) -> Any:
        if isinstance(value, Mapping):
            return {key: drop(f"{path}.{key}", key, item) for key, item in value.items()}
        if type(value) in (list, tuple):
            return type(value)(drop(f"{path}.{index}", index, item) for index, item in enumerate(value))
        if value and type(value) in (str, bytes, int) and is_credential(name) and not is_flag(value):
            found[path] = value
            return REDACTED
        return value

    return {name: drop(name, name, value) for name, value in arguments.items()}, found
