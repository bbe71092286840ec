"""`gweight`: set or clear a lane's weight."""

import pytest

from echomq.errors import InvalidNameError, ValidationError
from echomq.protocol.lanes.calls import gweight
from echomq.protocol.lanes.records import LaneUpdated
from tests.support.case import Case
from tests.support.jobs import BLUE, RED


def test_sets_and_replaces_weight(case: Case) -> None:
    seed = case.seed().weight(BLUE, 2)
    case.given(seed)
    case.assert_step(gweight(case.keys, RED, 3), LaneUpdated(RED), seed.copy().weight(RED, 3))
    case.assert_step(gweight(case.keys, RED, 1000), LaneUpdated(RED), seed.copy().weight(RED, 1000))
    case.assert_reply(gweight(case.keys, RED, 1), 1)


def test_clears_weight(case: Case) -> None:
    seed = case.seed().weight(BLUE, 2)
    case.given(seed.copy().weight(RED, 3))
    case.assert_step(gweight(case.keys, RED, None), LaneUpdated(RED), seed)
    case.assert_no_change(gweight(case.keys, RED, None), LaneUpdated(RED))


def test_accepts_arbitrary_lane_names(case: Case) -> None:
    case.assert_step(
        gweight(case.keys, "acme@eu", 2),
        LaneUpdated("acme@eu"),
        case.seed().fields(case.keys.group_weight, **{"acme@eu": 2}),
    )


@pytest.mark.parametrize("weight", [0, 1001, -1])
def test_rejects_invalid_arguments(case: Case, weight: int) -> None:
    with pytest.raises(ValidationError):
        gweight(case.keys, RED, weight)
    with pytest.raises(InvalidNameError):
        gweight(case.keys, "a b", 1)
