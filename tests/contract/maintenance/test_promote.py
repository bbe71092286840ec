"""`promote`: make due scheduled jobs ready."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.maintenance.calls import promote
from echomq.protocol.maintenance.records import PromotedMany
from tests.support.case import Case, with_args
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import make_job_id


def test_promotes_only_due_jobs(case: Case) -> None:
    seed = case.seed().scheduled(J1, 2, due=-1, last_error=b"kept").scheduled(J2, due=0).scheduled(J3, due=1)
    case.given(seed)
    case.assert_step(promote(case.keys), PromotedMany(2, more=False), seed.copy().ready(J1).ready(J2).queued_wakeups(2))


def test_job_becomes_due_as_time_passes(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=2)
    case.given(seed)
    case.body.advance(1)
    case.assert_no_change(promote(case.keys), PromotedMany(0, more=False))
    case.body.advance(1)
    case.assert_step(
        promote(case.keys), PromotedMany(1, more=False), seed.copy().ready(J1, ready_at=2).queued_wakeups(1)
    )


def test_limit_takes_earliest_and_reports_more(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=-1).scheduled(J2, due=-3).scheduled(J3, due=-2)
    case.given(seed)
    case.assert_step(
        promote(case.keys, limit=2), PromotedMany(2, more=True), seed.ready(J2).ready(J3).queued_wakeups(2)
    )
    case.assert_step(promote(case.keys, limit=2), PromotedMany(1, more=False), seed.copy().ready(J1))


def test_base_protocol_form(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=-1).scheduled(J2, due=-1))
    case.assert_reply(with_args(promote(case.keys), case.keys.base, 1), 1)
    case.assert_reply(with_args(promote(case.keys), case.keys.base, 10), 1)
    case.assert_reply(with_args(promote(case.keys), case.keys.base, 10), 0)
    case.assert_state(case.seed().ready(J1).ready(J2).queued_wakeups(1))


def test_default_limit_is_100(case: Case) -> None:
    seed = case.seed()
    for number in range(1, 102):
        seed.scheduled(make_job_id(number), due=-1)
    case.given(seed)
    case.assert_reply(with_args(promote(case.keys), case.keys.base), 100)


def test_drops_ghosts_and_partial_rows(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=-1).fields(case.keys.job(J3), lock=b"1")
    case.given(seed.copy().member(case.keys.schedule, J2, -1).member(case.keys.schedule, J3, -1))
    case.assert_step(promote(case.keys), PromotedMany(3, more=False), seed.copy().ready(J1).queued_wakeups(1))


def test_dead_letters_corrupt_row_and_promotes_rest(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=-1).corrupt_row(J1).scheduled(J2, due=-1)
    case.given(seed)
    after = seed.copy().remove_from_sets(J1).member(case.keys.dead, J1, 0).ready(J2).queued_wakeups(1)
    case.assert_step(promote(case.keys), PromotedMany(2, more=False), after)


def test_lane_enters_ring_once(case: Case) -> None:
    red, blue = RED.encode(), BLUE.encode()
    seed = case.seed().scheduled(J1, due=-1, group=red).scheduled(J2, due=-1, group=red)
    seed.scheduled(J3, due=-1, group=blue).scheduled(J4, due=-1)
    case.given(seed)
    after = seed.copy().ready(J1).ready(J2).ready(J3).ready(J4).ring(RED, BLUE).queued_wakeups(2, 1, 1)
    case.assert_step(promote(case.keys), PromotedMany(4, more=False), after)


@pytest.mark.parametrize("blocker", ["paused", "limit"])
def test_unserviceable_lane_stays_off_ring(case: Case, blocker: str) -> None:
    seed = case.seed().scheduled(J1, due=-1, group=RED.encode())
    seed = seed.paused_lanes(RED) if blocker == "paused" else seed.limit(RED, 2).in_flight(RED, 2)
    case.given(seed)
    case.assert_step(promote(case.keys), PromotedMany(1, more=False), seed.copy().ready(J1))


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        promote(case.keys, limit=limit)
