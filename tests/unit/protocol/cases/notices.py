"""Cases for notices."""

from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import DiscardNotice, DiscardReason, Notices, Subscription
from tests.unit.protocol.cases.base import JOB, KEYS, CallCase, call_case

__all__ = ["CASES"]

_ID = JOB.encode()

CASES: tuple[CallCase, ...] = (
    call_case(
        take_notices(KEYS, Subscription(discards=True), limit=5),
        ".",
        (5, b"", b"1"),
        (
            [[_ID], [_ID + b"\0cancelled\0why\xc3", _ID + b"\0a later reason\0", b"garbage"], 1],
            Notices((JOB,), (DiscardNotice(JOB, DiscardReason.CANCELLED, "why"),), more=True),
        ),
    ),
)
