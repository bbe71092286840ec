"""`glimit`: set or clear a lane's concurrency limit."""

import pytest

from echomq._utils.errors import WrongTypeError
from echomq.errors import InvalidNameError, ServerError, ValidationError
from echomq.protocol.lanes.calls import glimit
from echomq.protocol.lanes.records import LaneUpdated
from echomq.protocol.validation import MAX_ATTEMPTS_LIMIT
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import Seed

red, blue = RED.encode(), BLUE.encode()


def busy(case: Case) -> Seed:
    """RED has three waiting and two active jobs; BLUE has one waiting job."""
    seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=red).pending(J6, group=blue)
    seed.active(J4, 1, expires=1, group=red).active(J5, 1, expires=1, group=red)
    return seed.in_flight(RED, 2)


def test_lane_below_limit_stays_on_ring(case: Case) -> None:
    seed = busy(case)
    case.given(seed)
    case.assert_step(glimit(case.keys, RED, 3), LaneUpdated(RED), seed.copy().limit(RED, 3))
    case.assert_no_change(glimit(case.keys, RED, 3), LaneUpdated(RED))


@pytest.mark.parametrize("maximum", [2, 1])
def test_lane_at_limit_leaves_ring(case: Case, maximum: int) -> None:
    seed = busy(case)
    case.given(seed)
    case.assert_step(glimit(case.keys, RED, maximum), LaneUpdated(RED), seed.copy().limit(RED, maximum).ring(BLUE))
    case.assert_step(glimit(case.keys, RED, 1), LaneUpdated(RED), seed.copy().limit(RED, 1).ring(BLUE))


def test_raising_limit_wakes_for_each_free_slot(case: Case) -> None:
    seed = busy(case)
    case.given(seed.copy().limit(RED, 2))
    case.assert_step(
        glimit(case.keys, RED, 3), LaneUpdated(RED), seed.copy().limit(RED, 3).ring(BLUE, RED).queued_wakeups(1)
    )
    case.given(seed.copy().limit(RED, 2))
    case.assert_step(
        glimit(case.keys, RED, 9), LaneUpdated(RED), seed.copy().limit(RED, 9).ring(BLUE, RED).queued_wakeups(2, 1)
    )


def test_clearing_limit_returns_lane_to_ring(case: Case) -> None:
    seed = busy(case)
    case.given(seed.copy().limit(RED, 2).limit(BLUE, 5))
    case.assert_step(
        glimit(case.keys, RED, None), LaneUpdated(RED), seed.copy().limit(BLUE, 5).ring(BLUE, RED).queued_wakeups(2, 1)
    )
    case.assert_no_change(glimit(case.keys, RED, None), LaneUpdated(RED))


def test_paused_or_empty_lane_stays_off_ring(case: Case) -> None:
    seed = busy(case).limit(RED, 2).paused_lanes(RED)
    case.given(seed)
    case.assert_step(glimit(case.keys, RED, 9), LaneUpdated(RED), seed.copy().limit(RED, 9))
    case.given(case.seed())
    case.assert_step(glimit(case.keys, RED, 9), LaneUpdated(RED), case.seed().limit(RED, 9))


def test_raw_replies(case: Case) -> None:
    case.assert_reply(glimit(case.keys, RED, 1), 1)
    case.assert_reply(glimit(case.keys, RED, None), 1)


def test_wrong_key_type_changes_nothing(case: Case) -> None:
    keys = case.keys
    for key in (keys.group_limit, keys.group_active, keys.ring, keys.paused, keys.wake, keys.lane(RED)):
        case.given(busy(case).delete_key(key).string(key, b"x"))
        case.assert_raises(glimit(case.keys, RED, 1), WrongTypeError)
    case.given(busy(case).fields(keys.group_active, **{RED: b"many"}))
    case.assert_raises(glimit(case.keys, RED, 1), ServerError)


@pytest.mark.parametrize("maximum", [0, -1, MAX_ATTEMPTS_LIMIT + 1])
def test_rejects_invalid_arguments(case: Case, maximum: int) -> None:
    glimit(case.keys, RED, MAX_ATTEMPTS_LIMIT)
    with pytest.raises(ValidationError):
        glimit(case.keys, RED, maximum)
    with pytest.raises(InvalidNameError):
        glimit(case.keys, "", 1)
