"""Transitions for sets of markers and for named rate limits."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.call import Call, Reply, Transition
from echomq.protocol.decoding import MalformedReplyError, decode_count_reply, decode_score
from echomq.protocol.keys import shared_key
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.sizes import MAX_BATCH_SIZE

__all__ = ["ADD_MARKERS", "GET_MARKERS", "RESERVE_TOKEN", "add_markers", "get_markers", "reserve_token"]

_MAX_MARKERS: Final = 1_000_000

ADD_MARKERS = Transition(
    name="add_markers",
    keys=("markers",),
    args=("keep",),
    more_args=("marker",),
    idempotent=True,
    retry="resend",
    confirm="always",
)


def add_markers(namespace: str | None, name: str, markers: Sequence[str], *, keep: int) -> Call[int]:
    """Add or renew 1 to 1,000 markers, keep the newest `keep` and return how many are new. Safe to retry."""
    args = (check_number("keep", keep, minimum=1, maximum=_MAX_MARKERS), *_encode(markers))
    return Call(ADD_MARKERS, (shared_key("markers", namespace, name),), args, decode_count_reply, name)


GET_MARKERS = Transition(name="get_markers", keys=("markers",), args=(), more_args=("marker",), idempotent=True)


def get_markers(namespace: str | None, name: str, markers: Sequence[str]) -> Call[dict[str, int]]:
    """Return the age in milliseconds of each of 1 to 1,000 markers that is in the set. Read-only."""
    keys = (shared_key("markers", namespace, name),)
    return Call(GET_MARKERS, keys, _encode(markers), partial(_decode_get_markers, markers), name)


def _encode(markers: Sequence[str]) -> list[bytes]:
    if isinstance(markers, str) or not all(isinstance(marker, str) for marker in markers):
        raise InvalidOptionError("markers", markers, "a list of strings")
    check_number("the number of markers", len(markers), minimum=1, maximum=MAX_BATCH_SIZE)
    return [marker.encode(errors="replace") for marker in markers]


def _decode_get_markers(markers: Sequence[str], reply: Reply) -> dict[str, int]:
    match reply:
        case [b"markers", int(now_ms), list(scores)] if len(scores) == len(markers):
            times = [None if score is None else decode_score(score) for score in scores]
            return {marker: max(now_ms - at, 0) for marker, at in zip(markers, times, strict=True) if at is not None}
        case _:
            raise MalformedReplyError


RESERVE_TOKEN = Transition(name="reserve_token", keys=("bucket",), args=("rate", "max_wait_ms"), idempotent=False)


def reserve_token(namespace: str | None, name: str, rate: RateLimit, *, max_wait_ms: int) -> Call[int]:
    """Return the milliseconds until the next token, and take it if that is at most `max_wait_ms`.

    Not safe to retry: a second call may take another token.
    """
    args = (rate.encode(), check_number("max_wait_ms", max_wait_ms))
    return Call(RESERVE_TOKEN, (shared_key("bucket", namespace, name),), args, decode_count_reply, name)
