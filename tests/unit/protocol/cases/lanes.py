"""Cases for lane transitions."""

from echomq.protocol import AlreadyInLane, Claimed, Empty, Gone, NotInLane, Paused
from echomq.protocol.claim.calls import gbclaim, gclaim, gwclaim
from echomq.protocol.lanes.calls import (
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
from echomq.protocol.lanes.records import LaneInfo, LanePage, LaneUpdated, Reassigned, WaitingJobs, WaitingLane
from echomq.protocol.maintenance.calls import greap_group
from echomq.protocol.records import Drained
from tests.unit.protocol.cases.base import BASE, JOB, KEYS, OTHER_JOB, TOKEN, CallCase, call_case

__all__ = ["CASES"]

CASES: tuple[CallCase, ...] = (
    call_case(depth(KEYS, "red"), "g:red:pending", (), (7, 7)),
    call_case(
        gclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5),
        ([b"paused"], Paused()),
        ([], Empty()),
        ([JOB, b"p", 3, b"red"], Claimed(JOB, b"p", TOKEN, "red")),
        ([JOB, None, 3, b"red"], Claimed(JOB, None, TOKEN, "red")),
    ),
    call_case(
        gwclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5),
        ([b"paused"], Paused()),
        ([], ()),
        (
            [[JOB, b"p", 3, b"red"], [OTHER_JOB, None, 3, b"red"]],
            (Claimed(JOB, b"p", TOKEN, "red"), Claimed(OTHER_JOB, None, TOKEN, "red")),
        ),
    ),
    call_case(
        gbclaim(KEYS, lease_ms=5),
        "ring active meta",
        (BASE, 5, 100),
        ([b"paused"], Paused()),
        ([], ()),
        ([[JOB, b"p", 3, b"red"]], (Claimed(JOB, b"p", TOKEN, "red"),)),
    ),
    call_case(gbclaim(KEYS, lease_ms=5, size=7), "ring active meta", (BASE, 5, 7)),
    call_case(
        gdrain(KEYS, "red", limit=2),
        ". g:red:pending ring",
        (b"red", 2),
        (1, Drained(1, more=False)),
        (2, Drained(2, more=True)),
    ),
    call_case(gdrain(KEYS, "red"), ". g:red:pending ring", (b"red", 1000)),
    call_case(glimit(KEYS, "red", 4), "glimit gactive ring paused wake", (BASE, b"red", 4), (1, LaneUpdated("red"))),
    call_case(glimit(KEYS, "red", None), "glimit gactive ring paused wake", (BASE, b"red", b"")),
    call_case(gpause(KEYS, "red"), "paused ring", (b"red",), (1, LaneUpdated("red"))),
    call_case(gresume(KEYS, "red"), "paused ring glimit gactive wake", (BASE, b"red"), (1, LaneUpdated("red"))),
    call_case(greap_group(KEYS, "red"), "active .", (b"red", 100), (0, 0), (7, 7)),
    call_case(greap_group(KEYS, "red", limit=5, max_attempts=3), "active .", (b"red", 5, 3)),
    call_case(
        greassign(KEYS, JOB, "red"),
        "$ g:red:pending ring paused glimit gactive wake",
        (JOB, b"red", BASE),
        (1, Reassigned(JOB, "red")),
        (0, AlreadyInLane(JOB, "red")),
        (-1, Gone(JOB)),
        (-2, NotInLane(JOB)),
    ),
    call_case(gweight(KEYS, "red", 4), "gweight", (b"red", 4), (1, LaneUpdated("red"))),
    call_case(gweight(KEYS, "red", None), "gweight", (b"red", b"")),
    call_case(
        lanes(KEYS),
        ".",
        (b"", 100),
        ([b"lanes", b"", []], LanePage((), None)),
        (
            [b"lanes", b"lanes red", [[b"red", 7, 2, 9, 3, 1, JOB], [b"x", 0, 0, b"", b"", 0, b""]]],
            LanePage(
                (
                    LaneInfo(lane="red", depth=7, in_flight=2, limit=9, weight=3, paused=True, oldest=JOB),
                    LaneInfo(lane="x", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None),
                ),
                "lanes red",
            ),
        ),
    ),
    call_case(lanes(KEYS, cursor="lanes red", limit=5), ".", (b"lanes red", 5)),
    call_case(
        get_lane(KEYS, "red"),
        ".",
        (b"", b"", b"red"),
        (
            [b"lanes", b"", [[b"red", 7, 2, 9, 3, 1, JOB]]],
            LaneInfo(lane="red", depth=7, in_flight=2, limit=9, weight=3, paused=True, oldest=JOB),
        ),
        (
            [b"lanes", b"", []],
            LaneInfo(lane="red", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None),
        ),
    ),
    call_case(
        waiting(KEYS),
        ".",
        (b"", 1000),
        ([b"waiting", 0, b"", 0, 0, b"", [], 0], WaitingJobs(0, None)),
        (
            [b"waiting", 7, b"\xff", 2, 3, 11, [[b"red", 4, 1, 5, b"", 0, JOB, 11]], 0],
            WaitingJobs(
                7,
                b"\xff",
                2,
                3,
                11,
                (
                    WaitingLane(
                        LaneInfo(lane="red", depth=4, in_flight=1, limit=5, weight=1, paused=False, oldest=JOB), 11
                    ),
                ),
            ),
        ),
    ),
    call_case(waiting(KEYS, top=3), ".", (b"", 1000, 3)),
    call_case(waiting(KEYS, after=b"red", limit=5), ".", (b"red", 5)),
)
