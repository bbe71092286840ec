"""`wake`: forward a wake-up and release the watch when a worker stops parking."""

from collections.abc import Callable

import pytest

from echomq.errors import ValidationError
from echomq.protocol.claim.calls import wake
from tests.support.case import Case
from tests.support.jobs import J1, RED
from tests.support.state import Seed

red = RED.encode()


def flat(seed: Seed) -> Seed:
    return seed.pending(J1)


def lane(seed: Seed) -> Seed:
    return seed.pending(J1, group=red)


@pytest.mark.parametrize("add_job", [flat, lane])
@pytest.mark.parametrize("wakeups", [1, 7, 1000])
def test_forwards_wakeup_when_jobs_are_servable(case: Case, add_job: Callable[[Seed], Seed], wakeups: int) -> None:
    seed = add_job(case.seed())
    case.given(seed)
    case.assert_step(wake(case.keys, wakeups=wakeups), verdict=True, after=seed.copy().queued_wakeups(wakeups))


@pytest.mark.parametrize("add_job", [flat, lane])
def test_pushes_nothing_if_wakeup_is_queued(case: Case, add_job: Callable[[Seed], Seed]) -> None:
    case.given(add_job(case.seed()).queued_wakeups(1))
    case.assert_no_change(wake(case.keys, wakeups=5), verdict=False)


def test_pushes_nothing_without_servable_jobs(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).paused_lanes(RED)
    case.given(seed)
    case.assert_no_change(wake(case.keys, wakeups=5), verdict=False)
    case.body.flush()
    case.assert_no_change(wake(case.keys, wakeups=5), verdict=False)


def test_only_owner_releases_watch(case: Case) -> None:
    seed = flat(case.seed())
    case.given(seed.copy().watched("me", until=1))
    case.assert_step(
        wake(case.keys, wakeups=1, timekeeper="you"),
        verdict=True,
        after=seed.copy().queued_wakeups(1).watched("me", until=1),
    )
    case.assert_step(wake(case.keys, wakeups=1, timekeeper="me"), verdict=False, after=seed.copy().queued_wakeups(1))


def test_timekeeper_name_must_match_exactly(case: Case) -> None:
    case.given(case.seed().watched("me2", until=1))
    case.assert_no_change(wake(case.keys, wakeups=1, timekeeper="me"), verdict=False)


def test_raw_replies(case: Case) -> None:
    case.given(flat(case.seed()))
    case.assert_reply(wake(case.keys, wakeups=1), 1)
    case.assert_reply(wake(case.keys, wakeups=1), 0)


@pytest.mark.parametrize("wakeups", [0, 1001])
def test_rejects_count_out_of_range(case: Case, wakeups: int) -> None:
    with pytest.raises(ValidationError):
        wake(case.keys, wakeups=wakeups)


def test_wrong_key_type_raises(case: Case) -> None:
    for key in (case.keys.wake, case.keys.ring, case.keys.pending):
        case.given(flat(case.seed()).delete_key(key).string(key, b"x"))
        case.assert_wrong_type(wake(case.keys, wakeups=1))


def test_any_departing_worker_wakes_another_for_scheduled_jobs(case: Case) -> None:
    seed = case.seed().scheduled(J1, due=1).watched("you", until=2)
    case.given(seed)
    case.assert_no_change(wake(case.keys, wakeups=9), verdict=False)
    case.assert_step(wake(case.keys, wakeups=9, timekeeper="me"), verdict=True, after=seed.copy().queued_wakeups(1))


def test_departing_timekeeper_wakes_a_replacement(case: Case) -> None:
    repeating = (case.seed().schedule("s", due=1), case.seed().repeat("s", due=1))
    for seed in (case.seed().scheduled(J1, due=1), case.seed().active(J1, 1, expires=1), *repeating):
        case.given(seed.copy().watched("me", until=1))
        case.assert_step(wake(case.keys, wakeups=9, timekeeper="me"), verdict=True, after=seed.copy().queued_wakeups(1))
    for seed in (case.seed().active(J1, 1, expires=1), *repeating):
        case.given(seed.copy().watched("you", until=1))
        case.assert_no_change(wake(case.keys, wakeups=9, timekeeper="me"), verdict=False)
        case.given(seed.copy().watched("me", until=1).queued_wakeups(2))
        case.assert_step(
            wake(case.keys, wakeups=9, timekeeper="me"), verdict=False, after=seed.copy().queued_wakeups(2)
        )


@pytest.mark.parametrize("name", ["schedules", "repeat"])
def test_corrupt_schedule_index_fails_the_call(case: Case, name: str) -> None:
    key = getattr(case.keys, name)
    case.given(case.seed().string(key, b"foreign data").watched("me", until=1))
    case.assert_names_corrupt_key(wake(case.keys, wakeups=9, timekeeper="me"), key)
