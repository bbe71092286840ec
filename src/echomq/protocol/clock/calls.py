"""Transitions that record a jump of the server's clock, and correct the times that it has left behind."""

from typing import Final, NamedTuple

from echomq.protocol.call import Call, Reply, Transition
from echomq.protocol.decoding import MalformedReplyError
from echomq.protocol.keys import QueueKeys
from echomq.protocol.validation import check_limit

CLOCK_TOLERANCE_MS: Final = 10_000
"""A smaller step of the clock does not count as a jump."""


class ClockState(NamedTuple):
    """The server's time, the sum of the jumps that a queue has recorded, and whether it must not be purged."""

    now_ms: int
    total_ms: int
    is_suspended: bool
    recorded_at_ms: int = 0
    """When the latest jump was recorded, if any."""


CHECK_CLOCK = Transition(
    name="check_clock",
    keys=("base",),
    args=("total", "jump_ms", "lease_ms"),
    optional_args=3,
    idempotent=True,
    effect="maintenance",
)


def check_clock(keys: QueueKeys) -> Call[ClockState]:
    """Read the clock of the queue's server. Safe to retry."""
    return CHECK_CLOCK.for_queue(keys, (), _decode_state)


def record_jump(keys: QueueKeys, jump_ms: int, *, total_ms: int, lease_ms: int) -> Call[ClockState]:
    """Suspend purging and move the leases, unless another caller has done so since `total_ms`. Safe to retry."""
    return CHECK_CLOCK.for_queue(keys, (total_ms, jump_ms, lease_ms), _decode_state)


def _decode_state(reply: Reply) -> ClockState:
    match reply:
        case [int(now_ms), int(total_ms), int(suspended), int(recorded_at_ms)]:
            return ClockState(now_ms, total_ms, bool(suspended), recorded_at_ms)
    raise MalformedReplyError


REWIND_TIMES = Transition(
    name="rewind_times", keys=("base",), args=("cursor", "limit"), idempotent=True, effect="maintenance"
)


def rewind_times(keys: QueueKeys, *, cursor: bytes | None = None, limit: int = 100) -> Call[tuple[int, bytes | None]]:
    """Correct times that are further away than their periods. Returns their number and a cursor. Safe to retry."""
    return REWIND_TIMES.for_queue(keys, (cursor or b"", check_limit(limit)), _decode_rewound)


def _decode_rewound(reply: Reply) -> tuple[int, bytes | None]:
    match reply:
        case [int(count), bytes(cursor)]:
            return count, cursor or None
    raise MalformedReplyError
