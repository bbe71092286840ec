"""`overview` and `get_position`: the sizes of a queue, and where a job is in it."""

from echomq.protocol import Gone
from echomq.protocol.limits.calls import pause_for, set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.queries.calls import get_position, overview
from echomq.protocol.queries.records import Overview, Position
from echomq.protocol.states import SetName
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, RED
from tests.support.state import HOUR, make_job_id

YEAR_HOURS = 365 * 24


def test_empty_queue(case: Case) -> None:
    case.given(case.seed())
    case.assert_no_change(overview(case.keys), Overview(0))


def test_counts_what_is_due_separately(case: Case) -> None:
    ids = map(make_job_id, range(1, 99))
    seed = case.seed().paused().concurrency(7).completed(20).failed(30).dead(next(ids))
    seed.pending(next(ids), ready_at=-1).pending(next(ids), group=RED.encode())
    for hour in (-2, 1, 1):
        seed.active(next(ids), 1, expires=hour)
    for hour in (-3, -1, 1, 2):
        seed.scheduled(next(ids), due=hour)
    case.given(seed.schedule("a", due=-9).cron("b", due=-1).schedule("c", due=1).repeat("d", due=-1))
    sizes = {"pending": 1, "active": 3, "expired": 1, "scheduled": 4, "due": 2, "dead": 1, "lanes": 1}
    expected = Overview(0, paused=True, concurrency=7, since_ms=-3, completed=20, failed=30, due_maintenance=3, **sizes)
    case.assert_no_change(overview(case.keys), expected)


def test_reports_how_many_jobs_the_limits_let_start(case: Case) -> None:
    case.given(case.seed())
    case.body.run(set_limits(case.keys, rate=RateLimit(5, 2000, burst=4)))
    assert case.body.run(overview(case.keys)).startable == 4 + 2
    case.body.run(pause_for(case.keys, duration_ms=HOUR))
    assert case.body.run(overview(case.keys)).startable == 0


def test_undelivered_message_of_a_workflow_is_due_maintenance(case: Case) -> None:
    case.given(case.seed().member(case.keys.base + b"workflows:targets", b"other", 0))
    case.assert_no_change(overview(case.keys), Overview(0, due_maintenance=1))


def test_expired_lease_counts_as_waiting(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-4).scheduled(J2, due=1))
    assert case.body.run(overview(case.keys)).since_ms == -4


def test_job_that_became_ready_recently_does_not_hide_an_older_one(case: Case) -> None:
    seed = case.seed().pending(J1, ready_at=-1).pending(J2, ready_at=-5).pending(J3, ready_at=-2)
    case.given(seed)
    assert case.body.run(overview(case.keys)).since_ms == -5
    case.given(seed.pending(J4))
    since = case.body.run(overview(case.keys)).since_ms
    assert since is not None
    assert since < -YEAR_HOURS  # The id's timestamp.


def test_corrupt_keys_count_as_empty(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=1).string(case.keys.pending, b"odd").string(case.keys.meta, b"odd"))
    case.assert_no_change(overview(case.keys), Overview(0, scheduled=1))


def test_position_counts_the_jobs_ahead_in_the_same_set(case: Case) -> None:
    red = RED.encode()
    case.given(case.seed().pending(J1).pending(J2, group=red).pending(J3, group=red).scheduled(J4, due=3))
    case.assert_no_change(get_position(case.keys, SetName.PENDING, J3, lane=RED), Position(1, None))
    case.assert_no_change(get_position(case.keys, SetName.SCHEDULE, J4), Position(0, 3))
    case.assert_no_change(get_position(case.keys, SetName.PENDING, J3), Gone(J3))
