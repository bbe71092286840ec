"""set_concurrency: docs/wire.md, lanes; and the wake-ups of resume."""

import pytest

from echomq.errors import ValidationError
from echomq.protocol.records import ConcurrencyUpdated, Resumed
from echomq.protocol.transitions.queues import resume, set_concurrency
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


def test_the_ceiling_is_set_replaced_and_taken_away(case: Case) -> None:
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), case.seed().concurrency(5))
    case.assert_step(set_concurrency(case.keys, 9), ConcurrencyUpdated(9), case.seed().concurrency(9))
    case.assert_step(set_concurrency(case.keys, None), ConcurrencyUpdated(None), case.seed())
    case.assert_no_change(set_concurrency(case.keys, None), ConcurrencyUpdated(None))
    case.assert_reply(set_concurrency(case.keys, 1), 1)


def test_a_pause_stays(case: Case) -> None:
    case.given(case.seed().paused())
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), case.seed().paused().concurrency(5))


@pytest.mark.parametrize(
    ("flat", "lanes", "active", "most", "worth"),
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
def test_rule_12_free_seats_wake_for_the_jobs_that_are_known_to_be_servable(
    case: Case, flat: int, lanes: dict[str, int], active: int, most: int | None, worth: int
) -> None:
    seed = waiting(case, flat=flat, lanes=lanes, active=active)
    case.given(seed.copy().concurrency(1))
    after = seed.copy() if most is None else seed.copy().concurrency(most)
    case.assert_step(
        set_concurrency(case.keys, most), ConcurrencyUpdated(most), after.wake_tokens(worth) if worth else after
    )


def test_rule_12_a_limit_bounds_what_is_known_to_be_servable(case: Case) -> None:
    seed = waiting(case, lanes={RED: 9}).limit(RED, 3).in_flight(RED, 1)
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, 50), ConcurrencyUpdated(50), seed.copy().concurrency(50).wake_tokens(2))


def test_rule_12_the_first_64_lanes_of_the_ring_are_looked_at(case: Case) -> None:
    seed = waiting(case, lanes={f"l{number}": 2 for number in range(70)})
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, None), ConcurrencyUpdated(None), seed.copy().wake_tokens(128))


def test_rule_12_nobody_is_woken_where_a_token_lies(case: Case) -> None:
    seed = waiting(case, flat=9).wake_tokens(2)
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, 5), ConcurrencyUpdated(5), seed.copy().concurrency(5))


def test_resume_wakes_as_many_as_can_be_served(case: Case) -> None:
    seed = waiting(case, flat=3, lanes={RED: 2})
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed.copy().wake_tokens(5))


def test_resume_wakes_no_more_than_the_ceiling_allows(case: Case) -> None:
    seed = waiting(case, flat=3, lanes={RED: 2}, active=2).concurrency(4)
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed.copy().wake_tokens(2))


def test_resume_wakes_nobody_where_nothing_waits_or_a_token_lies(case: Case) -> None:
    case.given(case.seed().paused())
    case.assert_step(resume(case.keys), Resumed(), case.seed())
    seed = waiting(case, flat=3).wake_tokens(1)
    case.given(seed.copy().paused())
    case.assert_step(resume(case.keys), Resumed(), seed)


def test_the_published_resume_wakes_nobody(case: Case) -> None:
    seed = waiting(case, flat=3)
    case.given(seed.copy().paused())
    case.assert_reply(without_extensions(resume(case.keys), case.keys), 1)
    case.assert_state(seed)


def test_rule_1_a_wrong_key_of_any_kind_changes_nothing(case: Case) -> None:
    for key in (case.keys.meta, case.keys.wake):
        case.given(case.seed().pending(J1).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(set_concurrency(case.keys, 5))


def test_what_cannot_be_read_counts_for_no_servable_job(case: Case) -> None:
    seed = waiting(case, flat=2, lanes={RED: 3})
    for key, worth in ((case.keys.pending, 3), (case.keys.ring, 2)):
        spoilt = seed.copy().delete_key(key).string(key, b"x")
        case.given(spoilt)
        case.assert_step(
            set_concurrency(case.keys, 9), ConcurrencyUpdated(9), spoilt.copy().concurrency(9).wake_tokens(worth)
        )


def test_in_a_paused_queue_nobody_is_woken(case: Case) -> None:
    seed = waiting(case, flat=2).paused()
    case.given(seed)
    case.assert_step(set_concurrency(case.keys, 9), ConcurrencyUpdated(9), seed.copy().concurrency(9))


@pytest.mark.parametrize("most", [0, -1, MAX_ATTEMPTS_LIMIT + 1])
def test_a_ceiling_has_its_range(case: Case, most: int) -> None:
    set_concurrency(case.keys, MAX_ATTEMPTS_LIMIT)
    with pytest.raises(ValidationError):
        set_concurrency(case.keys, most)
