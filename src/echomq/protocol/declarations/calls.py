"""The transition that decides whose schedules and limits apply while old and new workers overlap in a deploy.

Every few seconds, each worker *declares* what its code defines. Each item has a *subject*, such as `limits mail`, and a
*version*, which identifies its settings. The reply says which version of each subject workers should write.
"""

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.protocol.call import Call, Reply, Transition
from echomq.protocol.declarations.records import Declared, InEffect
from echomq.protocol.decoding import MalformedReplyError, decode_int
from echomq.protocol.keys import declaration_keys

_SUBJECT: Final = "the declaration registry"

DECLARE = Transition(
    name="declare",
    keys=("declarations", "releases", "declarers"),
    args=("release", "worker", "ttl_ms"),
    more_args=("subject", "version", "location"),
    idempotent=True,
    effect="renewal",
    fails_fast=True,
)


def declare(
    namespace: str | None, declared: Sequence[Declared], *, worker_id: str = "", ttl_ms: int | None = None
) -> Call[list[InEffect | None]]:
    """Keep a worker's declarations alive, and return the declaration in effect for each subject, if any.

    Safe to retry.

    Args:
        namespace: The worker's namespace.
        declared: Everything that the worker declares, in an order that is the same for all workers with its code.
        worker_id: A name unique to this run of the worker, without spaces.
        ttl_ms: How long the worker counts as live, at most an hour. 0 withdraws the worker, and None only reads.
    """
    fields = [field.encode() for item in declared for field in (item.subject, item.version, item.location)]
    ttl = b"" if ttl_ms is None else check_number("ttl_ms", ttl_ms, maximum=3_600_000)
    # The digest identifies the *release*: all workers that declare the same things.
    args = (digest(fields).encode(), worker_id.encode(), ttl, *fields)
    return Call(DECLARE, declaration_keys(namespace), args, partial(_decode_declare, len(declared)), _SUBJECT)


def digest(parts: Sequence[object]) -> str:
    """Return a version for a sequence of bytes, strings and integers."""
    return hashlib.sha256(repr(list(parts)).encode()).hexdigest()[:16]


def _decode_declare(count: int, reply: Reply) -> list[InEffect | None]:
    with suppress(UnicodeError):
        if isinstance(reply, list) and len(reply) == count:
            return [_decode_entry(entry) for entry in reply]
    raise MalformedReplyError


def _decode_entry(entry: Reply) -> InEffect | None:
    match entry:
        case []:
            return None
        case [bytes(version), epoch, bytes(location), bytes(previous)]:
            return InEffect(version.decode(), decode_int(epoch), location.decode(), previous.decode())
        case _:
            raise MalformedReplyError
