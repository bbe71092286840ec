"""reprocess_many: make a slice of the dead jobs ready again (ours, docs/wire.md)."""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq.errors import InvalidOptionError
from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import ReprocessedMany
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_limit
from echomq.transitions.replies import MalformedReplyError, decode_id_cursor

__all__ = ["REPROCESS_MANY", "reprocess_many"]

REPROCESS_MANY = Transition(
    name="reprocess_many",
    keys=("dead", "base"),
    args=("limit", "after", "fresh", "spared"),
    optional_args=1,
    idempotent=True,
    section="ours",
)

_WORD: Final = re.compile(r"[a-z]+")


def reprocess_many(
    keys: QueueKeys,
    *,
    limit: int = 100,
    after: JobId | None = None,
    reset_attempts: bool = False,
    skip_reasons: Sequence[str] = (),
) -> Call[ReprocessedMany]:
    """Look at up to `limit` dead jobs, 1 to 1000, oldest first, and make each ready again as `reprocess` does.

    Call again with the `after` of the answer until that is None. Jobs with a broken row stay, and so do those whose
    last error begins with a word of `skip_reasons` and a colon: `cancelled` or `expired`. Safe to repeat.
    """
    args = (check_limit(limit), b"" if after is None else JobId.parse(after), b"1" if reset_attempts else b"")
    words = (_words(skip_reasons),) if skip_reasons else ()
    return Call(REPROCESS_MANY, (keys.dead, keys.base), (*args, *words), partial(_answer, keys.queue), keys.queue)


def _words(spared: Sequence[str]) -> bytes:
    if isinstance(spared, str) or not all(isinstance(word, str) and _WORD.fullmatch(word) for word in spared):
        raise InvalidOptionError("spared", spared, "a sequence of words, such as cancelled and expired")
    return " ".join(spared).encode()


def _answer(queue: str, reply: Reply) -> ReprocessedMany:
    with suppress(MalformedReplyError):
        match reply:
            case [b"reprocessed", int(count), after]:
                return ReprocessedMany(count, decode_id_cursor(after))
            case _:
                pass
    raise reply_error(REPROCESS_MANY, queue, reply)
