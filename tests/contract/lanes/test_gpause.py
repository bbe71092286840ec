"""`gpause` and `gresume`: pause and resume one lane."""

import pytest

from echomq._utils.errors import WrongTypeError
from echomq.errors import InvalidNameError
from echomq.protocol.lanes.calls import gpause, gresume
from echomq.protocol.lanes.records import LaneUpdated
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import Seed

red, blue = RED.encode(), BLUE.encode()


def red_and_blue(case: Case) -> Seed:
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=blue)
    return seed.active(J4, 1, expires=1, group=red).in_flight(RED, 1)


def test_paused_lane_leaves_ring_and_keeps_jobs(case: Case) -> None:
    seed = red_and_blue(case)
    case.given(seed)
    after = seed.copy().paused_lanes(RED).ring(BLUE)
    case.assert_step(gpause(case.keys, RED), LaneUpdated(RED), after)
    case.assert_no_change(gpause(case.keys, RED), LaneUpdated(RED))


def test_pause_removes_lane_from_middle_of_ring(case: Case) -> None:
    seed = case.seed()
    for number, job in enumerate((J1, J2, J3, J4)):
        seed.pending(job, group=b"l%d" % number)
    case.given(seed)
    case.assert_step(gpause(case.keys, "l2"), LaneUpdated("l2"), seed.copy().paused_lanes("l2").ring("l0", "l1", "l3"))


def test_empty_lane_can_be_paused(case: Case) -> None:
    case.assert_step(gpause(case.keys, RED), LaneUpdated(RED), case.seed().paused_lanes(RED))


def test_resume_wakes_for_each_servable_job(case: Case) -> None:
    seed = red_and_blue(case)
    case.given(seed.copy().paused_lanes(RED))
    case.assert_step(gresume(case.keys, RED), LaneUpdated(RED), seed.copy().ring(BLUE, RED).queued_wakeups(1, 1))
    case.assert_no_change(gresume(case.keys, RED), LaneUpdated(RED))


def test_resume_pushes_one_token_if_tokens_are_queued(case: Case) -> None:
    seed = red_and_blue(case)
    case.given(seed.copy().paused_lanes(RED).queued_wakeups(4))
    case.assert_step(gresume(case.keys, RED), LaneUpdated(RED), seed.copy().ring(BLUE, RED).queued_wakeups(1, 4))


def test_resume_wakeups_are_bounded_by_limit(case: Case) -> None:
    seed = red_and_blue(case).limit(RED, 2)
    case.given(seed.copy().paused_lanes(RED))
    case.assert_step(gresume(case.keys, RED), LaneUpdated(RED), seed.copy().ring(BLUE, RED).queued_wakeups(1))


@pytest.mark.parametrize("reason", ["empty", "full"])
def test_resumed_unserviceable_lane_stays_off_ring(case: Case, reason: str) -> None:
    seed = case.seed() if reason == "empty" else red_and_blue(case).limit(RED, 1)
    case.given(seed.copy().paused_lanes(RED))
    case.assert_step(gresume(case.keys, RED), LaneUpdated(RED), seed)


def test_resuming_unpaused_lane_changes_nothing(case: Case) -> None:
    case.given(red_and_blue(case))
    case.assert_no_change(gresume(case.keys, RED), LaneUpdated(RED))


def test_raw_replies(case: Case) -> None:
    case.assert_reply(gpause(case.keys, RED), 1)
    case.assert_reply(gresume(case.keys, RED), 1)
    case.assert_state(case.seed())


def test_wrong_key_type_changes_nothing(case: Case) -> None:
    for key in (case.keys.paused, case.keys.ring):
        case.given(red_and_blue(case).delete_key(key).string(key, b"x"))
        case.assert_raises(gpause(case.keys, RED), WrongTypeError)
    for key in (case.keys.ring, case.keys.group_limit, case.keys.group_active, case.keys.wake, case.keys.lane(RED)):
        case.given(red_and_blue(case).paused_lanes(RED).delete_key(key).string(key, b"x"))
        case.assert_raises(gresume(case.keys, RED), WrongTypeError)


def test_validates_lane_name(case: Case) -> None:
    for operation in (gpause, gresume):
        with pytest.raises(InvalidNameError):
            operation(case.keys, "a b")
    case.assert_step(gpause(case.keys, "acme@eu"), LaneUpdated("acme@eu"), case.seed().paused_lanes("acme@eu"))
