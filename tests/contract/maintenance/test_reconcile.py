"""`index_lanes` and `recount_lanes` correct the lane data that base clients leave out of date."""

import pytest

from echomq.protocol.maintenance.calls import index_lanes, recount_lanes
from echomq.protocol.maintenance.records import LanesIndexed, MiscountedLane
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import Seed, make_job_id

red, blue = RED.encode(), BLUE.encode()


def test_index_finds_lanes_on_and_off_the_ring(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).pending(J2, group=blue).paused_lanes(BLUE, "idle")
    seed.pending(J3, group=b"full").active(J4, 1, expires=1, group=b"full").in_flight("full", 1).limit("full", 1)
    case.given(seed.copy().live_lanes("emptied").fresh_next("emptied"))
    case.assert_step(index_lanes(case.keys), LanesIndexed(4, None), seed)
    case.assert_no_change(index_lanes(case.keys), LanesIndexed(0, None))


def test_index_continues_in_batches(case: Case) -> None:
    seed = case.seed()
    for number in range(7):
        seed.pending(make_job_id(number + 1), group=b"lane%d" % number)
    case.given(seed.copy().live_lanes(*(f"emptied{number}" for number in range(5))))
    batches = [case.body.run(index_lanes(case.keys, limit=2))]
    while batches[-1].cursor is not None:
        batches.append(case.body.run(index_lanes(case.keys, cursor=batches[-1].cursor, limit=2)))
    assert max(batch.changes for batch in batches) == 4
    case.assert_state(seed)


def test_index_rejects_an_invalid_cursor(case: Case) -> None:
    case.assert_error_code(index_lanes(case.keys, cursor=b"x"), "ERR")


def _limited(case: Case, active: int) -> Seed:
    """A lane with a limit of 2 and a waiting job, next to an active job without a lane."""
    seed = case.seed().pending(J1, group=red).limit(RED, 2).active(J4, 1, expires=1)
    for job in (J2, J3)[:active]:
        seed.active(job, 1, expires=1, group=red)
    return seed.in_flight(RED, active or None)


@pytest.mark.parametrize(("stored", "actual"), [(2, 0), (5, 1), (3, 2), (0, 2), (1, 2), (-1, 1)])
def test_recount_corrects_the_count_and_the_ring(case: Case, stored: int, actual: int) -> None:
    case.given(_limited(case, actual).in_flight(RED, stored or None))
    wrong = (MiscountedLane(RED, stored, actual),)
    case.assert_no_change(recount_lanes(case.keys, max_active=3, dry_run=True), wrong)
    assert case.body.run(recount_lanes(case.keys, max_active=3)) == wrong
    case.assert_state_except_wakeups(_limited(case, actual))
    assert bool(case.queued_wakeups()) or not stored >= 2 > actual
    case.assert_no_change(recount_lanes(case.keys, max_active=3), ())


def test_recount_does_not_add_a_lane_to_the_ring_twice(case: Case) -> None:
    case.given(_limited(case, 0).in_flight(RED, 2).ring(RED))
    case.body.run(recount_lanes(case.keys, max_active=3))
    case.assert_state_except_wakeups(_limited(case, 0))


def test_recount_is_skipped_if_too_many_jobs_are_active(case: Case) -> None:
    case.given(_limited(case, 2).in_flight(RED, 9))
    case.assert_no_change(recount_lanes(case.keys, max_active=2), None)


def test_recount_corrects_many_lanes_in_batches(case: Case) -> None:
    seed = case.seed()
    for number in range(1100):
        seed.in_flight(f"lane{number}", 1)
    case.given(seed)
    assert [len(case.body.run(recount_lanes(case.keys, max_active=1)) or ()) for _ in range(4)] == [500, 500, 100, 0]
    case.assert_state(case.seed())
