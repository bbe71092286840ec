"""Cases for markers and named rate limits."""

from echomq.protocol.limits.records import RateLimit
from echomq.protocol.shared.calls import add_markers, get_markers, reserve_token
from tests.unit.protocol.cases.base import CallCase

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    CallCase(add_markers(None, "seen", ["a", "b"], keep=5), (b"{emq}:markers:seen",), (5, b"a", b"b"), ((2, 2),)),
    CallCase(
        get_markers("shop", "seen", ["a", "b"]),
        (b"{emq}:markers:shop:seen",),
        (b"a", b"b"),
        (([b"markers", 100, [b"70", None]], {"a": 30}),),
    ),
    CallCase(
        reserve_token(None, "api", RateLimit(2, 1000), max_wait_ms=9),
        (b"{emq}:bucket:api",),
        (b"2 1000 1", 9),
        ((500, 500),),
    ),
)
