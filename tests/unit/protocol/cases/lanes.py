"""The rows of lanes."""

from echomq.protocol.records import (
    AlreadyInLane,
    Claimed,
    Drained,
    Empty,
    Gone,
    LaneInfo,
    LanePage,
    LaneUpdated,
    NotInLane,
    Paused,
    Reassigned,
    WaitingJobs,
)
from echomq.protocol.transitions.claim import gbclaim, gclaim, gwclaim
from echomq.protocol.transitions.lanes import (
    depth,
    gdrain,
    get_lane,
    glimit,
    gpause,
    greassign,
    gresume,
    gweight,
    lanes,
    waiting,
)
from echomq.protocol.transitions.maintenance import greap_group
from tests.unit.protocol.cases.base import BASE, KEYS, J, K, Row, T, row

__all__ = ["ROWS"]

ROWS: tuple[Row, ...] = (
    row(depth(KEYS, "red"), "g:red:pending", (), (7, 7)),
    row(
        gclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5),
        ([b"paused"], Paused()),
        ([], Empty()),
        ([J, b"p", 3, b"red"], Claimed(J, b"p", T, "red")),
        ([J, None, 3, b"red"], Claimed(J, None, T, "red")),
    ),
    row(
        gwclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5),
        ([b"paused"], Paused()),
        ([], ()),
        (
            [[J, b"p", 3, b"red"], [K, None, 3, b"red"]],
            (Claimed(J, b"p", T, "red"), Claimed(K, None, T, "red")),
        ),
    ),
    row(
        gbclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5, 100),
        ([b"paused"], Paused()),
        ([], ()),
        ([[J, b"p", 3, b"red"]], (Claimed(J, b"p", T, "red"),)),
    ),
    row(gbclaim(KEYS, lease_ms=5, size=7), "ring active meta", (BASE, 5, 7)),
    row(
        gdrain(KEYS, "red", limit=2),
        ". g:red:pending ring",
        (b"red", 2),
        (1, Drained(1, more=False)),
        (2, Drained(2, more=True)),
    ),
    row(gdrain(KEYS, "red"), ". g:red:pending ring", (b"red", 1000)),
    row(glimit(KEYS, "red", 4), "glimit gactive ring paused wake", (BASE, b"red", 4), (1, LaneUpdated("red"))),
    row(glimit(KEYS, "red", None), "glimit gactive ring paused wake", (BASE, b"red", b"")),
    row(gpause(KEYS, "red"), "paused ring", (b"red",), (1, LaneUpdated("red"))),
    row(gresume(KEYS, "red"), "paused ring glimit gactive wake", (BASE, b"red"), (1, LaneUpdated("red"))),
    row(greap_group(KEYS, "red"), "active .", (b"red", 100), (0, 0), (7, 7)),
    row(greap_group(KEYS, "red", limit=5, max_attempts=3), "active .", (b"red", 5, 3)),
    row(
        greassign(KEYS, J, "red"),
        "$ g:red:pending ring paused glimit gactive wake",
        (J, b"red", BASE),
        (1, Reassigned(J, "red")),
        (0, AlreadyInLane(J, "red")),
        (-1, Gone(J)),
        (-2, NotInLane(J)),
    ),
    row(gweight(KEYS, "red", 4), "gweight", (b"red", 4), (1, LaneUpdated("red"))),
    row(gweight(KEYS, "red", None), "gweight", (b"red", b"")),
    row(
        lanes(KEYS),
        ".",
        (b"", 100),
        ([b"lanes", b"", []], LanePage((), None)),
        (
            [b"lanes", b"lanes red", [[b"red", 7, 2, 9, 3, 1, J], [b"x", 0, 0, b"", b"", 0, b""]]],
            LanePage(
                (
                    LaneInfo(lane="red", depth=7, in_flight=2, limit=9, weight=3, paused=True, oldest=J),
                    LaneInfo(lane="x", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None),
                ),
                "lanes red",
            ),
        ),
    ),
    row(lanes(KEYS, cursor="lanes red", limit=5), ".", (b"lanes red", 5)),
    row(
        get_lane(KEYS, "red"),
        ".",
        (b"", b"", b"red"),
        (
            [b"lanes", b"", [[b"red", 7, 2, 9, 3, 1, J]]],
            LaneInfo(lane="red", depth=7, in_flight=2, limit=9, weight=3, paused=True, oldest=J),
        ),
        (
            [b"lanes", b"", []],
            LaneInfo(lane="red", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None),
        ),
    ),
    row(
        waiting(KEYS),
        ".",
        (b"", 1000),
        ([b"waiting", 0, b""], WaitingJobs(0, None)),
        ([b"waiting", 7, b"\xff"], WaitingJobs(7, b"\xff")),
    ),
    row(waiting(KEYS, after=b"red", limit=5), ".", (b"red", 5)),
)
