"""Read the JSON that operators type or pipe in, and turn it into the payload of a job or a schedule.

A worker ignores the keys of an envelope that it does not know, because a newer producer may have written them. From a
person, such a key is a mistake: with `kwargs` in place of `args`, the task would run with its default arguments.
Commands are therefore stricter than workers. Errors name keys and positions but never values, which may be secrets.
"""

import json
import math
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec
import typer

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ
from echomq.cli.lookup import suggestion
from echomq.cli.output import notice
from echomq.engine.tasks.options.naming import check_task_name
from echomq.errors import EchoMQError, InvalidOptionError, InvalidTaskError, ValidationError
from echomq.protocol.sizes import MAX_PAYLOAD_BYTES
from echomq.protocol.tags import TAGS_FIELD, check_tags
from echomq.serialization.codecs import describe_codec_error
from echomq.serialization.envelope import Envelope, peek_task_name

RawOption = Annotated[
    bool, typer.Option("--raw", help="Store the payload byte for byte, without checking that it calls a task.")
]

_CALL_HINT: Final = (
    'Write a call such as {"task": "shop.welcome", "args": {"user_id": 7}}, or pass --raw for other data'
)
_QUOTING_HINT: Final = (
    "JSON needs straight double quotes, and true, false or null in lower case."
    " To read a file, or if your shell removes quotes, pass - and send the JSON to stdin"
)
_KEYS: Final = ("task", "args", "v", "headers", "secrets", "timeout_ms", "grace_ms", TAGS_FIELD, "by_name", "untyped")
_OPTIONS_BY_KEY: Final = {
    "countdown": "--delay",
    "delay": "--delay",
    "delay_ms": "--delay",
    "due_at": "--delay",
    "eta": "--delay",
    "id": "--id",
    "job_id": "--id",
    "lane": "--lane",
    "max_attempts": "--max-attempts",
    "priority": "--priority",
    "task_id": "--id",
}


def read_bytes(text: str) -> bytes:
    """Encode an argument, or read stdin if the argument is `-`."""
    if text != "-":
        return text.encode("utf-8", "surrogateescape")
    data = sys.stdin.buffer.read(MAX_PAYLOAD_BYTES + 1)
    if len(data) > MAX_PAYLOAD_BYTES:
        raise ValidationError(
            f"stdin has more than {MAX_PAYLOAD_BYTES} bytes. Store the data elsewhere and pass a reference to it"
        )
    return data


def read_json(name: str, text: str, hint: str) -> Any:
    """Parse an argument or stdin as JSON, or raise a `ValidationError` that ends with `hint`.

    Numbers with a fraction or an exponent stay `msgspec.Raw`, so that a `Decimal` parameter receives every digit.
    """
    data = read_bytes(text)
    try:
        value = json.loads(data, object_pairs_hook=_to_dict, parse_float=_keep_number, parse_constant=_keep_number)
        msgspec.json.encode(value)  # Unlike a worker, `json` accepts lone surrogates.
    except json.JSONDecodeError as error:
        raise ValidationError(f"{name} {_describe_syntax_error(error)}. {hint}") from None
    except UnicodeDecodeError:
        raise ValidationError(f"{name} is not UTF-8, UTF-16 or UTF-32 text. Save it as UTF-8. {hint}") from None
    except (ValueError, RecursionError) as error:
        raise ValidationError(f"{name} cannot be used: {describe_codec_error(error)}") from None
    return value


def _to_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = {}
    for key, value in pairs:
        if key in result:
            raise ValueError(f"the key {key!r:.100} appears twice in one object. Remove one of them")
        result[key] = value
    return result


def _keep_number(text: str) -> msgspec.Raw:
    if not math.isfinite(number := float(text)):
        tagged = f'{{"$echomq": "float", "value": "{number}"}}'
        raise ValueError(f"a number is NaN, infinite or too large. Write null, or {tagged} in a task's arguments")
    return msgspec.Raw(text)


def _describe_syntax_error(error: json.JSONDecodeError) -> str:
    if not error.doc.strip():
        return "is empty"
    # Name the character if it is punctuation, because a curly quote or a no-break space looks like the right one.
    found = error.doc[error.pos : error.pos + 1]
    problem = f"is not valid JSON: {error}" + (f", found {found!r}" if found and not found.isalnum() else "")
    return f"{problem}. {_QUOTING_HINT}" if error.msg.startswith(("Expecting value", "Expecting prop")) else problem


def read_call(name: str, text: str) -> dict[str, Any]:
    """Parse an argument or stdin as the fields of an envelope, or raise `ValidationError`."""
    fields = read_json(name, text, _CALL_HINT)
    if not isinstance(fields, dict):
        raise ValidationError(f"{name} is not a JSON object. {_CALL_HINT}")
    return fields


def encode_call(
    fields: Mapping[str, Any],
    *,
    priority: int,
    max_attempts: int | None,
    delay_ms: int | None = None,
    is_scheduled: bool = False,
) -> bytes:
    """Return the envelope for a task call that an operator has written.

    Args:
        fields: The keys of the envelope.
        priority: The command's `--priority`.
        max_attempts: The command's `--max-attempts`.
        delay_ms: The command's `--delay`.
        is_scheduled: Whether the envelope is for the jobs of a schedule.

    Raises:
        ValidationError: No worker could run the call, or a worker would ignore a part of it.
    """
    copies = {"priority": priority, "max_attempts": max_attempts, "delay_ms": delay_ms}
    _check_keys(fields, copies, is_scheduled=is_scheduled)
    # The server only indexes tags that are the first field.
    first = {TAGS_FIELD: fields[TAGS_FIELD]} if TAGS_FIELD in fields else {}
    marks = {"scheduled": True} if is_scheduled else {}
    payload = msgspec.json.encode({**first, **fields, **marks, "untyped": fields.get("untyped", True)})
    try:
        envelope = msgspec.json.decode(payload, type=Envelope)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValidationError(f"the payload is not a task call: {describe_codec_error(error)}. {_CALL_HINT}") from None
    try:
        check_task_name(envelope.task)
    except InvalidTaskError:
        raise InvalidOptionError("the task name", envelope.task, "1 to 128 characters from [A-Za-z0-9._-]") from None
    check_tags(envelope.tags.split())
    arguments = fields.get("args", {})
    if not isinstance(arguments, dict) or not isinstance(arguments.get("*", []), list):
        raise ValidationError(
            'the arguments must be a JSON object such as {"user_id": 7}. To pass them by position, write {"*": [7]}'
        )
    if envelope.expires_at is not None and envelope.expires_at <= SYSTEM_CLOCK.unix_ms() + (delay_ms or 0):
        raise InvalidOptionError("expires_at", envelope.expires_at, "a Unix time in milliseconds after the job is due")
    return payload


def _check_keys(fields: Mapping[str, Any], copies: Mapping[str, int | None], *, is_scheduled: bool) -> None:
    """Reject the keys that would have no effect. A key of `copies` may only repeat the value of its option."""
    known = (*_KEYS, "used_fields", *(("scheduled", "expires_in_ms") if is_scheduled else ("expires_at",)))
    for key, value in fields.items():
        if key in known or (key in copies and value in (None, copies[key])):
            continue
        option = _OPTIONS_BY_KEY.get(key)
        if option and not (is_scheduled and option in ("--delay", "--id")):
            raise ValidationError(f"the payload cannot set {key!r}. Remove the key, and use {option}")
        raise ValidationError(
            f"the payload cannot have the key {key!r:.100}{suggestion(key, known)}."
            f" The keys are {', '.join(known)}. {_CALL_HINT}"
        )


def warn_if_task_unknown(app: EchoMQ, queue: str, payload: bytes) -> None:
    """Print a warning if none of the queue's workers has the payload's task, or if the queue looks misspelt.

    This is no reason to reject the job, because a worker with the task may be about to start, as during a deployment.
    """
    if (task := peek_task_name(payload)) is None:
        return
    with suppress(EchoMQError):  # The user may lack the permission to read the workers' reports.
        workers = app.inspector().workers(queue)
        names = {name for worker in workers for name in (*worker.tasks, *worker.aliases)}
        if not workers and (similar := suggestion(queue, app.inspector().queues())):
            notice(f"queue {queue} has no running worker{similar}")
        elif workers and task not in names and not any(worker.is_raw for worker in workers):
            notice(
                f"no running worker of queue {queue} has the task {task}{suggestion(task, names)}."
                " A job waits about an hour for such a worker, and is then dead-lettered"
            )
