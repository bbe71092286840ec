"""Lets the dashboard and the CLI show Celery tasks and beat schedules without importing Celery.

The job of a Celery task has four string arguments, which `contrib/celery/jobs.py` writes:

    {"celery_id": "<uuid>", "args": "(2, 3)", "kwargs": "{}", "message": "<kombu's message>"}

The body of the message may be a pickle, or contain what the caller has hidden, so tools show `args` and `kwargs`:
Celery's `argsrepr` and `kwargsrepr`. These are parsed, never evaluated, so that secrets can be redacted by name.
"""

import ast
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from echomq._redaction import ENCRYPTED, SecretValues
from echomq.errors import DecodeError
from echomq.protocol.tags import TAGS_FIELD
from echomq.serialization.codecs import Encoding
from echomq.serialization.credentials import drop_credentials
from echomq.serialization.encryption import NO_OWNER, Keyring, is_encrypted
from echomq.serialization.envelope import EARLIER_ATTEMPTS_HEADER, decode_envelope

BEAT_INDEX: Final = "celery-beats"
"""The leader election whose state lists the names of all beat elections, as JSON, so that the dashboard can find them.

Each Celery application has its own election, which chooses its beat process and stores its periodic tasks.
"""

_FIELDS: Final = frozenset({"celery_id", "args", "kwargs", "message"})
_MAX_LENGTH: Final = 64 * 1024
# Celery's representations are not always valid Python. This finds the parts that `_repair` rewrites: single-quoted
# strings, in which Celery only escapes quotes (group 1), `<object>` (group 2), and the `, ...` of a shortened dict
# (group 3). An unclosed string matches the rest of the text, so that each of its quotes does not start another scan.
_LEXEME: Final = re.compile(r"""(?:\bb)?'((?:\\'|[^'])*+)'|"[^"]*"|(<[^<>]*>)|(, \.\.\.(?=}))|'(?s:.*)""")


class BeatEntry(msgspec.Struct, frozen=True):
    """What the server stores about a periodic task. Until its first run, `last_run_at` is when it was first seen."""

    task: str
    schedule: str
    last_run_at: datetime
    runs: int


def write_beat_entries(entries: Mapping[str, BeatEntry], keyring: Keyring) -> bytes:
    """Encode the periodic tasks that the elected beat process stores. Equal entries give equal bytes.

    Only `schedule` is encrypted, as it can describe any object. A process without the key can still read the last runs.
    """

    def encrypt(entry: BeatEntry) -> BeatEntry:
        schedule = keyring.encrypt(entry.schedule.encode(), b"beat", NO_OWNER, is_repeatable=True)
        return replace(entry, schedule=schedule.decode())

    return msgspec.json.encode({name: encrypt(entry) for name, entry in entries.items()})


def read_beat_entries(state: bytes, keyring: Keyring) -> dict[str, BeatEntry]:
    """Decode the result of `write_beat_entries`. Empty or invalid data has no entries."""

    def decrypt(entry: BeatEntry) -> BeatEntry:
        schedule = keyring.decrypt_text(entry.schedule, b"beat", NO_OWNER)
        return replace(entry, schedule=ENCRYPTED if is_encrypted(schedule.encode()) else schedule)

    try:
        return {name: decrypt(entry) for name, entry in msgspec.json.decode(state, type=dict[str, BeatEntry]).items()}
    except msgspec.DecodeError:
        return {}


class _Message(msgspec.Struct, omit_defaults=True):
    parameters: tuple[str, ...] = ()
    record_arguments: bool = False


class _Call(msgspec.Struct, forbid_unknown_fields=True):
    celery_id: str
    args: str
    kwargs: str
    message: str


def read_celery_id(arguments: bytes | msgspec.Raw, encoding: Encoding) -> str:
    """Return the Celery id in a job's encoded arguments.

    The arguments of any other job raise a msgspec error at their first value.
    """
    call: _Call = (msgspec.json if encoding == "json" else msgspec.msgpack).decode(arguments, type=_Call)
    return call.celery_id


def summarize_celery_call(payload: bytes) -> bytes | None:
    """Return the payload to keep in the history of completed jobs for a Celery task, or None for any other job.

    It has the task's id and tags, and the representations of its arguments if the sender has asked for them. It never
    has the message, whose body and headers hold what those representations hide.
    """
    # Skip decoding for most other jobs. In compressed arguments, the search cannot see `celery_id`.
    if payload.find(b"celery_id") < 0 and payload.find(b"zlib") < 0:
        return None
    try:
        envelope, encoding = decode_envelope(payload)
        codec = msgspec.json if encoding == "json" else msgspec.msgpack
        call: _Call = codec.decode(envelope.arguments(encoding), type=_Call)
        message = msgspec.json.decode(call.message, type=_Message)
    except DecodeError, msgspec.MsgspecError, RecursionError, UnicodeError:
        return None
    if not message.record_arguments:
        call.args = call.kwargs = "<not recorded>"
    else:
        kept, credentials = drop_credentials(read_celery_arguments(asdict(call)))
        if credentials:  # Each argument has its name now, so all of them can be written as keywords.
            call.args, call.kwargs = "()", repr(SecretValues(credentials.values()).hide(kept))
    call.message = msgspec.json.encode(message).decode()
    headers = {name: text for name, text in (envelope.headers or {}).items() if name == EARLIER_ATTEMPTS_HEADER}
    return msgspec.json.encode({TAGS_FIELD: envelope.tags, "task": envelope.task, "args": call, "headers": headers})


def is_celery_call(arguments: Mapping[str, object]) -> bool:
    """Return whether these are the arguments of a Celery task's job."""
    return arguments.keys() == _FIELDS and all(isinstance(value, str) for value in arguments.values())


def is_celery_id(text: str) -> bool:
    """Return whether a string looks like the ids that Celery generates. Callers can choose others."""
    return re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text) is not None


def read_celery_arguments(arguments: Mapping[str, str]) -> dict[str, Any]:
    """Return the Celery task's arguments by name. Positional arguments with unknown names are listed under `"*"`."""
    names: tuple[str, ...] = ()
    with suppress(msgspec.MsgspecError, RecursionError):
        names = msgspec.json.decode(arguments["message"], type=_Message).parameters
    args, kwargs = _parse(arguments["args"] or "()"), _parse(arguments["kwargs"] or "{}")
    if not isinstance(args, list):
        args, names = ["(not shown)"], ()
    found = dict(zip(names, args, strict=False))
    if unnamed := args[len(names) :]:
        found["*"] = unnamed
    return found | (kwargs if isinstance(kwargs, dict) else {"**": "(not shown)"})


def _parse(text: str) -> object:
    with suppress(SyntaxError, ValueError, RecursionError, MemoryError):
        if len(text) <= _MAX_LENGTH:
            return _convert(ast.parse(_LEXEME.sub(_repair, text), mode="eval").body)
    return None


def _repair(lexeme: re.Match[str]) -> str:
    if lexeme.lastindex is None:
        return lexeme[0]
    return ", '...': '...'" if lexeme[3] else repr(lexeme[lexeme.lastindex].replace("\\'", "'"))


def _convert(node: ast.expr | None) -> object:
    match node:
        case ast.Constant(value):
            return "..." if value is ... else value
        case ast.UnaryOp(ast.USub(), ast.Constant(int() | float() as value)):
            return -value
        case ast.List(items) | ast.Tuple(items) | ast.Set(items):
            return [_convert(item) for item in items]
        case ast.Dict(keys, values):
            return {str(_convert(key)): _convert(value) for key, value in zip(keys, values, strict=True)}
        # Turn a representation such as `User(password='x')` into a dict, so that its fields can be redacted by name.
        case ast.Call(function, args, keywords) if keywords or any(
            isinstance(arg, ast.Dict | ast.List) for arg in args
        ):
            fields = {str(keyword.arg): _convert(keyword.value) for keyword in keywords}
            return {ast.unparse(function): ({"*": [_convert(arg) for arg in args]} if args else {}) | fields}
        case _:
            return ast.unparse(node) if node else None
