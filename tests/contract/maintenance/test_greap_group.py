"""`greap_group`: recover the expired leases of one lane."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.maintenance.calls import greap_group
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, RED

red, blue = RED.encode(), BLUE.encode()
LEASE_EXPIRED = b"lease lapsed on attempt 3, and no attempt is left"


def test_recovers_only_named_lane(case: Case) -> None:
    seed = (
        case.seed().active(J1, 1, expires=-2, group=red).active(J2, 1, expires=-2, group=blue).active(J3, 1, expires=-2)
    )
    seed.active(J4, 1, expires=2, group=red).in_flight(RED, 2).in_flight(BLUE, 1)
    case.given(seed)
    after = seed.copy().pending(J1).in_flight(RED, 1).queued_wakeups(1)
    case.assert_step(greap_group(case.keys, RED), 1, after)
    case.assert_no_change(greap_group(case.keys, RED), 0)


def test_wakes_for_each_recovered_job(case: Case) -> None:
    seed = case.seed().in_flight(RED, 3).limit(RED, 3)
    for job in (J1, J2, J3):
        seed.active(job, 1, expires=-1, group=red)
    case.given(seed)
    after = seed.copy().pending(J1).pending(J2).pending(J3).in_flight(RED, None).queued_wakeups(2, 1)
    case.assert_step(greap_group(case.keys, RED), 3, after)


def test_dead_letters_exhausted_job(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-2, group=red).active(J2, 1, expires=-1, group=red).in_flight(RED, 2)
    case.given(seed)
    after = (
        seed.copy()
        .dead(J1, last_error=LEASE_EXPIRED, died_at=0)
        .pending(J2)
        .in_flight(RED, None)
        .failed(1)
        .queued_wakeups(1)
    )
    case.assert_step(greap_group(case.keys, RED, max_attempts=3), 2, after)


def test_uses_max_attempts_of_job(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-2, group=red, max_attempts=3).in_flight(RED, 1)
    case.given(seed)
    after = seed.copy().dead(J1, last_error=LEASE_EXPIRED, died_at=0).in_flight(RED, None).failed(1)
    case.assert_step(greap_group(case.keys, RED), 1, after)


def test_ignores_ghosts(case: Case) -> None:
    seed = case.seed().member(case.keys.active, J1, -1).fields(case.keys.job(J2), state=b"active")
    case.given(seed.member(case.keys.active, J2, -1))
    case.assert_no_change(greap_group(case.keys, RED), 0)


def test_limit_counts_expired_leases_of_all_lanes(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-5, group=blue).active(J2, 1, expires=-4, group=red)
    seed.active(J3, 1, expires=-3, group=red).in_flight(RED, 2).in_flight(BLUE, 1)
    case.given(seed)
    case.assert_no_change(greap_group(case.keys, RED, limit=1), 0)
    case.assert_step(
        greap_group(case.keys, RED, limit=2), 1, seed.copy().pending(J2).in_flight(RED, 1).queued_wakeups(1)
    )


def test_corrupt_lane_fails_the_call(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, group=red).in_flight(RED, 1).string(case.keys.lane(RED), b"x"))
    case.assert_names_corrupt_key(greap_group(case.keys, RED), case.keys.lane(RED))


def test_accepts_arbitrary_lane_names(case: Case) -> None:
    seed = case.seed().active(J5, 1, expires=-1, group=b"acme@eu").in_flight("acme@eu", 1)
    case.given(seed)
    case.assert_step(
        greap_group(case.keys, "acme@eu"), 1, seed.copy().pending(J5).in_flight("acme@eu", None).queued_wakeups(1)
    )


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        greap_group(case.keys, RED, limit=limit)
