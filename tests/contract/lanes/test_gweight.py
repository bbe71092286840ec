"""gweight: protocol 4.16.5. W42: a weight can be taken away."""

import pytest

from echomq.errors import InvalidNameError, ValidationError
from echomq.protocol.records import LaneUpdated
from echomq.protocol.transitions.lanes import gweight
from tests.support.case import Case
from tests.support.jobs import BLUE, RED


def test_the_weight_is_set_and_replaced(case: Case) -> None:
    seed = case.seed().weight(BLUE, 2)
    case.given(seed)
    case.assert_step(gweight(case.keys, RED, 3), LaneUpdated(RED), seed.copy().weight(RED, 3))
    case.assert_step(gweight(case.keys, RED, 1000), LaneUpdated(RED), seed.copy().weight(RED, 1000))
    case.assert_reply(gweight(case.keys, RED, 1), 1)


def test_w42_a_weight_is_taken_away(case: Case) -> None:
    seed = case.seed().weight(BLUE, 2)
    case.given(seed.copy().weight(RED, 3))
    case.assert_step(gweight(case.keys, RED, None), LaneUpdated(RED), seed)
    case.assert_no_change(gweight(case.keys, RED, None), LaneUpdated(RED))


def test_it_counts_for_lanes_of_any_name(case: Case) -> None:
    case.assert_step(
        gweight(case.keys, "acme@eu", 2),
        LaneUpdated("acme@eu"),
        case.seed().fields(case.keys.group_weight, **{"acme@eu": 2}),
    )


@pytest.mark.parametrize("weight", [0, 1001, -1])
def test_a_weight_is_one_to_a_thousand(case: Case, weight: int) -> None:
    with pytest.raises(ValidationError):
        gweight(case.keys, RED, weight)
    with pytest.raises(InvalidNameError):
        gweight(case.keys, "a:b", 1)
