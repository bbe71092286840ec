"""`greassign`: move a waiting job to another lane."""

import pytest

from echomq._utils.errors import WrongTypeError
from echomq.errors import InvalidNameError, ServerError
from echomq.protocol import AlreadyInLane, Gone, NotInLane
from echomq.protocol.lanes.calls import greassign
from echomq.protocol.lanes.records import Reassigned
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, RED

red, blue = RED.encode(), BLUE.encode()


def test_moves_waiting_job(case: Case) -> None:
    seed = case.seed().pending(J1, 2, group=red, last_error=b"kept").pending(J2, group=red)
    case.given(seed)
    case.assert_step(
        greassign(case.keys, J1, BLUE), Reassigned(J1, BLUE), seed.copy().pending(J1, group=blue).queued_wakeups(1)
    )


def test_emptied_source_lane_leaves_ring(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).pending(J3, group=b"x").pending(J2, group=blue)
    case.given(seed)
    after = seed.copy().pending(J1, group=blue).ring("x", BLUE).queued_wakeups(1)
    case.assert_step(greassign(case.keys, J1, BLUE), Reassigned(J1, BLUE), after)


@pytest.mark.parametrize("blocker", ["paused", "limit"])
def test_unserviceable_destination_stays_off_ring(case: Case, blocker: str) -> None:
    seed = case.seed().pending(J1, group=red)
    seed = seed.paused_lanes(BLUE) if blocker == "paused" else seed.limit(BLUE, 1).in_flight(BLUE, 1)
    case.given(seed)
    case.assert_step(greassign(case.keys, J1, BLUE), Reassigned(J1, BLUE), seed.copy().pending(J1, group=blue))


def test_same_lane_changes_nothing(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).active(J2, 1, expires=1, group=red).in_flight(RED, 1))
    case.assert_no_change(greassign(case.keys, J1, RED), AlreadyInLane(J1, RED))
    case.assert_no_change(greassign(case.keys, J2, RED), AlreadyInLane(J2, RED))


@pytest.mark.parametrize("state", ["active", "scheduled", "dead"])
def test_only_waiting_jobs_are_moved(case: Case, state: str) -> None:
    seed = case.seed()
    match state:
        case "active":
            seed.active(J1, 1, expires=1, group=red).in_flight(RED, 1)
        case "scheduled":
            seed.scheduled(J1, due=1, group=red)
        case _:
            seed.dead(J1, 1, group=red)
    case.given(seed)
    case.assert_no_change(greassign(case.keys, J1, BLUE), NotInLane(J1))


def test_missing_or_ungrouped_job_is_gone(case: Case) -> None:
    seed = case.seed().member(case.keys.lane(RED), J1, 0).fields(case.keys.job(J2), group=red).pending(J3)
    case.given(seed.member(case.keys.lane(RED), J2, 0))
    for job in (J1, J2, J3):
        case.assert_no_change(greassign(case.keys, job, BLUE), Gone(job))
    case.body.flush()
    case.assert_no_change(greassign(case.keys, J1, BLUE), Gone(J1))


def test_raw_replies(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).dead(J2, group=red))
    case.assert_reply(greassign(case.keys, J1, BLUE), 1)
    case.assert_reply(greassign(case.keys, J1, BLUE), 0)
    case.assert_reply(greassign(case.keys, J3, BLUE), -1)
    case.assert_reply(greassign(case.keys, J2, BLUE), -2)


def test_validates_destination_name(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red))
    case.assert_step(
        greassign(case.keys, J1, "acme@eu"),
        Reassigned(J1, "acme@eu"),
        case.seed().pending(J1, group=b"acme@eu").queued_wakeups(1),
    )
    with pytest.raises(InvalidNameError):
        greassign(case.keys, J1, "a b")


@pytest.mark.parametrize("group", [RED, BLUE])
def test_corruption_in_either_lane_changes_nothing(case: Case, group: str) -> None:
    keys = case.keys
    seed = case.seed().pending(J1, group=red).pending(J2, group=blue)
    for key in (keys.lane(group), keys.ring, keys.paused, keys.group_limit, keys.group_active, keys.wake):
        case.given(seed.copy().delete_key(key).string(key, b"x"))
        case.assert_raises(greassign(case.keys, J1, BLUE), WrongTypeError)
    case.given(seed.copy().fields(keys.group_active, **{group: b"many"}))
    case.assert_raises(greassign(case.keys, J1, BLUE), ServerError)
    case.given(seed.copy().corrupt_row(J1))
    case.assert_raises(greassign(case.keys, J1, BLUE), WrongTypeError)
