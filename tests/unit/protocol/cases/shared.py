"""Cases for markers, named rate limits and elections."""

from echomq.protocol.limits.records import RateLimit
from echomq.protocol.monitoring.calls import Mark, check_continuity, list_marks
from echomq.protocol.shared.calls import add_markers, campaign, get_election, get_markers, reserve_token
from echomq.protocol.shared.records import Election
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
    CallCase(
        campaign(None, "boss", "a", ttl_ms=9, rank=2, state=b"s"),
        (b"{emq}:election:boss",),
        (b"a", 9, 2, b"s"),
        (
            ([b"elected"], Election("a", is_new=True)),
            ([b"renewed"], Election("a")),
            ([b"follower", b"b"], Election("b")),
        ),
    ),
    CallCase(
        check_continuity(None, 5),
        (b"{emq}:continuity:workers", b"{emq}:markers:echomq.marks"),
        (5,),
        (([9, -1], (9, None)), ([9, 0], (9, 0))),
    ),
    CallCase(
        list_marks(None),
        (b"{emq}:markers:echomq.marks",),
        (),
        (([b"deploy 0 v 1", b"5", b"loss 9 7", b"9", b"other", b"9"], [Mark(5, "v 1"), Mark(9, None, 7)]),),
    ),
    CallCase(
        get_election(None, "boss"),
        (b"{emq}:election:boss",),
        (),
        (([b"", b"s", 0], Election(None, state=b"s", rank=0)), ([b"", b"", -1], Election(None))),
    ),
)
