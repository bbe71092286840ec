"""`set_concurrency` and `resume`: the queue's concurrency limit, and waking workers for unblocked jobs."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.queues.calls import resume, set_concurrency
from echomq.protocol.queues.records import ConcurrencyUpdated, Resumed
from echomq.protocol.validation import MAX_ATTEMPTS_LIMIT
from tests.support.base_protocol import without_extensions
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, RED
from tests.support.state import Seed, make_job_id

red, blue = RED.encode(), BLUE.encode()


def waiting(case: Case, *, flat: int = 0, lanes: dict[str, int] | None = None, active: int = 0) -> Seed:
    seed = case.seed()
    numbers = iter(range(1, 5000))
    for _ in range(flat):
        seed.pending(make_job_id(next(numbers)))
    for lane, count in (lanes or {}).items():
        for _ in range(count):
            seed.pending(make_job_id(next(numbers)), group=lane.encode())
    for _ in range(active):
        seed.active(make_job_id(next(numbers)), 1, expires=1)
    return seed


def test_sets_replaces_and_clears_limit(case: Case) -> None:
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), case.seed().concurrency(5))
    case.assert_step(set_concurrency(case.keys, 9), ConcurrencyUpdated(9), case.seed().concurrency(9))
    case.assert_step(set_concurrency(case.keys, None), ConcurrencyUpdated(None), case.seed())
    case.assert_no_change(set_concurrency(case.keys, None), ConcurrencyUpdated(None))
    case.assert_reply(set_concurrency(case.keys, 1), 1)


def test_keeps_queue_paused(case: Case) -> None:
    case.given(case.seed().paused())
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), case.seed().paused().concurrency(5))


@pytest.mark.parametrize(
    ("flat", "lanes", "active", "maximum", "wakeups"),
    [
        (9, {}, 2, 6, 4),
        (3, {}, 2, 9, 3),
        (0, {RED: 4, BLUE: 2}, 1, 100, 6),
        (2, {RED: 4}, 1, 4, 3),
        (5, {}, 3, 3, 0),
        (5, {}, 4, 3, 0),
        (0, {}, 1, 5, 0),
        (7, {RED: 1}, 1, None, 8),
        (1500, {}, 0, None, 1000),
    ],
    ids=str,
)
def test_wakes_for_servable_jobs_up_to_free_slots(
    case: Case, flat: int, lanes: dict[str, int], active: int, maximum: int | None, wakeups: int
) -> None:
    seed = waiting(case, flat=flat, lanes=lanes, active=active)
    case.given(seed.copy().concurrency(1))
    after = seed.copy() if maximum is None else seed.copy().concurrency(maximum)
    case.assert_step(
        set_concurrency(case.keys, maximum),
        ConcurrencyUpdated(maximum),
        after.queued_wakeups(wakeups) if wakeups else after,
    )


def test_lane_limit_bounds_wakeups(case: Case) -> None:
    seed = waiting(case, lanes={RED: 9}).limit(RED, 3).in_flight(RED, 1)
    case.given(seed)
    case.assert_step(
        set_concurrency(case.keys, 50), ConcurrencyUpdated(50), seed.copy().concurrency(50).queued_wakeups(2)
    )


def test_counts_only_first_64_lanes(case: Case) -> None:
    seed = waiting(case, lanes={f"l{number}": 2 for number in range(70)})
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, None), ConcurrencyUpdated(None), seed.copy().queued_wakeups(128))


def test_no_wakeup_if_token_is_queued(case: Case) -> None:
    seed = waiting(case, flat=9).queued_wakeups(2)
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), seed.copy().concurrency(5))


def test_resume_wakes_for_each_servable_job(case: Case) -> None:
    seed = waiting(case, flat=3, lanes={RED: 2})
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed.copy().queued_wakeups(5))


def test_resume_wakeups_are_bounded_by_concurrency_limit(case: Case) -> None:
    seed = waiting(case, flat=3, lanes={RED: 2}, active=2).concurrency(4)
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed.copy().queued_wakeups(2))


def test_resume_skips_unnecessary_wakeups(case: Case) -> None:
    case.given(case.seed().paused())
    case.assert_step(resume(case.keys), Resumed(), case.seed())
    seed = waiting(case, flat=3).queued_wakeups(1)
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed)


def test_base_protocol_resume_pushes_no_wakeup(case: Case) -> None:
    seed = waiting(case, flat=3)
    case.given(seed.copy().paused())
    case.assert_reply(without_extensions(resume(case.keys), case.keys), 1)
    case.assert_state(seed)


def test_wrong_key_type_changes_nothing(case: Case) -> None:
    for key in (case.keys.meta, case.keys.wake):
        case.given(case.seed().pending(J1).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(set_concurrency(case.keys, 5))


def test_no_wakeup_while_paused(case: Case) -> None:
    seed = waiting(case, flat=2).paused()
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, 9), ConcurrencyUpdated(9), seed.copy().concurrency(9))


@pytest.mark.parametrize("maximum", [0, -1, MAX_ATTEMPTS_LIMIT + 1])
def test_rejects_limit_out_of_range(case: Case, maximum: int) -> None:
    set_concurrency(case.keys, MAX_ATTEMPTS_LIMIT)
    with pytest.raises(ValidationError):
        set_concurrency(case.keys, maximum)
